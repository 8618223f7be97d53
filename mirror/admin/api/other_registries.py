"""Suggests images of the same name from other registries, when a search finds nothing.

For example, `demo/python` refers to Docker Hub, but the user may have meant `registry.example/demo/python`.
"""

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
    """Return up to `OTHERS_MAX` image names that differ from `repository:tag` in their registry.

    `groups` lists the tagged image names in the index. `last_known` returns the digest that the cluster knows for a
    tag, if any.

    A repository is a candidate if the cluster knows the digest of any of its tags. Candidates that have `tag` itself
    come first. If `repository` is a candidate too, the user probably named the right registry, and the result is empty.
    """
    name = repository.name.removeprefix(_OFFICIAL)
    endings = (f"/{name}".encode(), f"/{_OFFICIAL}{name}".encode())
    has_tag: dict[Repository, bool] = {}
    for group in groups:
        if not group.rpartition(b":")[0].endswith(endings) or (parsed := tag_of(group)) is None:
            continue
        other, other_tag = parsed
        if other.name.removeprefix(_OFFICIAL) == name and last_known(other, other_tag) is not None:
            has_tag[other] = has_tag.get(other, False) or other_tag == tag
    if repository in has_tag:
        return []
    in_order = sorted(has_tag, key=lambda each: (not has_tag[each], each.registry != DOCKER_HUB, each))
    return [f"{each}:{tag}" for each in in_order[:OTHERS_MAX]]
