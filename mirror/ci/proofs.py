"""Records which objects a registry has served anonymously, and when. Job agents share these *proofs* through gossip.

A proof's key is `J<day><hash>`. The day counts from the Unix epoch (4 bytes, big-endian). The hash covers the object's
repository, kind and digest. The key has a day rather than a time, so that all agents write the same key and renew it
only once a day.
"""

from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.keys import is_advertised

if TYPE_CHECKING:
    from gossip import Node
    from mirror.core.content.source import Request

DAY_S: Final = 86400
DAYS_MAX: Final = 7
"""The number of days for which a proof stays valid while the registry is unavailable. A higher value lets an image that
has become private be served for longer.
"""
PROOFS_MAX: Final = 16384
"""The maximum number of proofs that one agent publishes. The least recently used one is dropped first. The limit is
needed because every member keeps all agents' proofs in its index.
"""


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
        """Return the age of the object's newest proof in days: 0 for today, or None if there is no valid proof.

        This agent also publishes the proof that it finds, so that the proof outlives the agent that made it.
        """
        name = _hash(request)
        today = int(now // DAY_S)
        for age in range(DAYS_MAX + 1):
            key = _key(name, today - age)
            if is_advertised(self._node, key):
                self._keep(name, key)
                return age
        return None

    def _keep(self, name: bytes, key: bytes) -> None:
        if (previous_key := self._own.pop(name, key)) != key:
            self._node.remove(previous_key)
        self._own[name] = key
        self._node.add(key)
        if len(self._own) > PROOFS_MAX:
            self._node.remove(self._own.pop(next(iter(self._own))))


def _hash(request: Request) -> bytes:
    name = f"{request.repository} {request.kind.value} {request.digest}"
    return blake2b(name.encode(), digest_size=20, usedforsecurity=False).digest()


def _key(name: bytes, day: int) -> bytes:
    return b"J" + day.to_bytes(4) + name
