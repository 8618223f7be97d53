"""Suggests images of the same name from other registries, when a search finds nothing.

A user who searches for `demo/python` gets Docker Hub's, but may have meant `registry.example/demo/python`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mirror.core.oci import DOCKER_HUB
from mirror.p2p.cluster.keys import tag_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from mirror.core.oci import Digest, Repository, Tag

OTHERS_MAX: Final = 3
_OFFICIAL: Final = "library/"
"""Docker Hub's prefix for names without a slash."""


def same_elsewhere(
    groups: Iterable[bytes], repository: Repository, tag: Tag, last_known: Callable[[Repository, Tag], Digest | None]
) -> list[str]:
    """The image's name at other registries that have such a repository. Those that also have the tag come first.

    `groups` are the image names in the index. The result is empty if the cluster has any image of `repository` itself.
    """
    name = repository.name.removeprefix(_OFFICIAL)
    endings = (f"/{name}".encode(), f"/{_OFFICIAL}{name}".encode())
    found: dict[Repository, bool] = {}
    for group in groups:
        if not group.rpartition(b":")[0].endswith(endings) or (meant := tag_of(group)) is None:
            continue
        other, its_tag = meant
        if other.name.removeprefix(_OFFICIAL) == name and last_known(other, its_tag) is not None:
            found[other] = found.get(other, False) or its_tag == tag
    if repository in found:
        return []
    in_order = sorted(found, key=lambda each: (not found[each], each.registry != DOCKER_HUB, each))
    return [f"{each}:{tag}" for each in in_order[:OTHERS_MAX]]
