"""Images that may have been meant: those of the same name, of other registries.

`demo/python` is Docker Hub's as everywhere, although the cluster has `registry.example/demo/python`.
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
"""What Docker Hub puts before a name without a slash."""


def same_elsewhere(
    groups: Iterable[bytes], repository: Repository, tag: Tag, last_known: Callable[[Repository, Tag], Digest | None]
) -> list[str]:
    """The image's name at other registries that have such a repository; first those that have the tag too.

    `groups` are the names of images as members wrote them. There is nothing to be meant when some image of the
    repository itself is among them.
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
