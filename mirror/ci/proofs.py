"""Records which objects a registry has served anonymously, and when. Job agents share these *proofs* through gossip.

A key is `J<day><hash>`: the day in Unix time (4 bytes, big-endian), and a hash of the repository, kind and digest. It
has a day and not a time, so that all agents write the same key and renew it only once a day.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from gossip import Node
    from mirror.core.content.source import Request

DAY_S: Final = 86400
DAYS_MAX: Final = 7
"""How long a proof stays valid during an outage. The longer, the longer an image that became private can be served."""
PROOFS_MAX: Final = 16384
"""The limit per agent. The least recently used is dropped first. Every member keeps all proofs in its index."""


class Proofs:
    """The proofs of all job agents. `now` is in seconds of Unix time."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._own: dict[bytes, bytes] = {}  # keys by hash, least recently used first

    def add(self, request: Request, now: float) -> None:
        """Record that the registry has just served this object anonymously."""
        name = _hash(request)
        self._keep(name, _key(name, int(now // DAY_S)))

    def age_days(self, request: Request, now: float) -> int | None:
        """The age of the newest proof: 0 for today, None if there is none.

        This agent repeats a proof that it uses, so that the proof outlives the agent that made it.
        """
        name, today = _hash(request), int(now // DAY_S)
        for age in range(DAYS_MAX + 1):
            key = _key(name, today - age)
            if self._node.holds(key) or self._node.holders(key, 1):
                self._keep(name, key)
                return age
        return None

    def _keep(self, name: bytes, key: bytes) -> None:
        if (before := self._own.pop(name, key)) != key:
            self._node.remove(before)
        self._own[name] = key
        self._node.add(key)
        if len(self._own) > PROOFS_MAX:
            self._node.remove(self._own.pop(next(iter(self._own))))


def _hash(request: Request) -> bytes:
    return blake2b(f"{request.repository} {request.kind.value} {request.digest}".encode(), digest_size=20).digest()


def _key(name: bytes, day: int) -> bytes:
    return b"J" + day.to_bytes(4) + name
