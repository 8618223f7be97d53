"""Suggests images of the same name from other registries, when a search finds nothing.

For example, `demo/python` refers to Docker Hub, but the user may have meant `registry.example/demo/python`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mirror.core.oci import DOCKER_HUB
from mirror.p2p.cluster.keys import tag_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from mirror.core.oci import Digest, Repository, Tag

OTHERS_MAX: Final = 3
"""The maximum number of suggestions."""
_OFFICIAL: Final = "library/"
"""Docker Hub's prefix for names without a slash."""


def same_elsewhere(
    groups: Iterable[bytes], repository: Repository, tag: Tag, last_known: Callable[[Repository, Tag], Digest | None]
) -> list[str]:
    """Return the image's name at other registries for which the cluster has a repository of the same name.

    Repositories that also have the tag come first. `groups` lists the image names in the index. The result is empty if
    the cluster has any image of `repository` itself.
    """
    name = repository.name.removeprefix(_OFFICIAL)
    endings = (f"/{name}".encode(), f"/{_OFFICIAL}{name}".encode())
    found: dict[Repository, bool] = {}
    for group in groups:
        if not group.rpartition(b":")[0].endswith(endings) or (parsed := tag_of(group)) is None:
            continue
        other, other_tag = parsed
        if other.name.removeprefix(_OFFICIAL) == name and last_known(other, other_tag) is not None:
            found[other] = found.get(other, False) or other_tag == tag
    if repository in found:
        return []
    in_order = sorted(found, key=lambda each: (not found[each], each.registry != DOCKER_HUB, each))
    return [f"{each}:{tag}" for each in in_order[:OTHERS_MAX]]
