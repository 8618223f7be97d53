"""Chooses each member's neighbours, which are the members that it subscribes to and monitors.

The members are placed on K rings, each ordered by a different hash of their names. A member's neighbours are its
predecessor and its successor on every ring. Replicas with the same member list therefore compute the same graph without
any messages, and the relation is symmetric. The graph is an expander: with 10 neighbours each, an update reaches 1,000
members in five hops, even right after half of them have failed.

A small cluster is a full mesh, because rings would save only a few links.

Source: the K rings of Rapid (Suresh et al., arXiv 1803.03620), without its consensus.
"""

import hashlib
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from gossip.state.membership import NAMES_KEPT

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Sequence

RINGS_MAX: Final = 6
AT_ONCE_MAX: Final = 2000
"""The maximum number of members that `neighbours` handles in one step. With more, it yields after each ring."""


def rings(members: int) -> int:
    """Return the number of rings for a cluster of this size. Each ring adds two neighbours to every member."""
    if members <= 200:
        return 4
    return 5 if members <= 3000 else RINGS_MAX


def mesh(members: int) -> bool:
    """Return whether a cluster of this size is a full mesh."""
    return members <= 2 * rings(members) + 1


def neighbours(me: str, names: Sequence[str]) -> Generator[None, None, list[str]]:
    """Find the roughly 2 K neighbours of `me` among the other members, `names`. The result is their sorted names.

    This takes linear time, so it is a generator. With more than `AT_ONCE_MAX` members it yields after each ring, about
    every 2 to 3 ms, so that the event loop is not blocked. It then also yields before the first ring, because the
    caller has just made its own pass over all members.
    """
    if mesh(len(names) + 1):
        return sorted(names)
    found: dict[str, None] = {}
    many = len(names) > AT_ONCE_MAX
    if many:
        yield
    for number, here in enumerate(points(me)[: rings(len(names) + 1)]):
        ring = [points(name)[number] for name in names]
        ahead = [point for point in ring if point > here]
        behind = [point for point in ring if point < here]
        # The ring wraps around.
        for neighbour in (min(ahead or ring), max(behind or ring)):
            found[names[ring.index(neighbour)]] = None
        if many:
            yield
    return sorted(found)


def graph(names: Collection[str]) -> dict[str, list[str]]:
    """Return the neighbours of every member. This is much faster than calling `neighbours` for each."""
    if mesh(len(names)):
        return {name: sorted(set(names) - {name}) for name in names}
    found: dict[str, set[str]] = {name: set() for name in names}
    for ring in range(rings(len(names))):
        order = sorted(names, key=lambda name: (points(name)[ring], name))
        for name, ahead in zip(order, [*order[1:], order[0]], strict=True):
            found[name].add(ahead)
            found[ahead].add(name)
    return {name: sorted(near) for name, near in found.items()}


@lru_cache(maxsize=NAMES_KEPT)
def points(name: str) -> tuple[int, ...]:
    """Return a name's position on each ring, as eight bytes of its hash. The result is cached."""
    digest = hashlib.blake2b(
        name.encode(), digest_size=8 * RINGS_MAX, person=b"gossip/rings", usedforsecurity=False
    ).digest()
    return tuple(int.from_bytes(digest[start : start + 8]) for start in range(0, 8 * RINGS_MAX, 8))
