"""Which objects a registry has served anonymously, and when. Job agents share this through the gossiped set.

An element is `J<day><hash>`: the day in Unix time (4 bytes, big-endian), and a hash of the repository, kind and digest.
It has a day and not a time, so that all agents write the same element and renew it once a day.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from gossip import Node
    from mirror.core.content.source import Request

DAY_S: Final = 86400
DAYS_MAX: Final = 7
"""How long a proof covers an outage. Raising it also serves an image for longer that became private before one."""
PROOFS_MAX: Final = 16384
"""For each agent; the least recently used goes first. Every member keeps each of them in its index."""


class Proofs:
    """The proofs of all job agents. `now` is in seconds of Unix time."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._own: dict[bytes, bytes] = {}  # the element by its hash; the least recently used comes first

    def add(self, request: Request, now: float) -> None:
        """Record that the registry has just served this object anonymously."""
        name = _hash(request)
        self._keep(name, _element(name, int(now // DAY_S)))

    def age_days(self, request: Request, now: float) -> int | None:
        """The age of the newest proof: 0 for today, None if there is none.

        This agent repeats a proof that it uses, so that the proof outlives the agent that made it.
        """
        name, today = _hash(request), int(now // DAY_S)
        for age in range(DAYS_MAX + 1):
            element = _element(name, today - age)
            if self._node.holds(element) or self._node.holders(element, 1):
                self._keep(name, element)
                return age
        return None

    def _keep(self, name: bytes, element: bytes) -> None:
        if (before := self._own.pop(name, element)) != element:
            self._node.remove(before)
        self._own[name] = element
        self._node.add(element)
        if len(self._own) > PROOFS_MAX:
            self._node.remove(self._own.pop(next(iter(self._own))))


def _hash(request: Request) -> bytes:
    return blake2b(f"{request.repository} {request.kind.value} {request.digest}".encode(), digest_size=20).digest()


def _element(name: bytes, day: int) -> bytes:
    return b"J" + day.to_bytes(4) + name
