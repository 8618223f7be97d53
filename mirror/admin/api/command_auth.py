"""The proof that who sends a command to an agent can read the cluster secret, where the operator wants one.

It is a MAC over the agent's name, the time, the method and the path, in a header: whoever listens in the agent's place
cannot use it elsewhere, nor anybody later.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.members import Target
from mirror.p2p.peers.mac import PeerMac

if TYPE_CHECKING:
    from gossip import ClusterSecret

HEADER: Final = "Skvaller-Proof"
TOKEN_HEADER: Final = "Skvaller-Push-Token"  # noqa: S105 (its name)
"""Replaces the proof for prefetching pushed images. The listener removes a push token from `Authorization`."""
PROOF_S: Final = 60
"""How long one counts."""
_LABEL: Final = b"skvaller command"


class CommandProof:
    """Makes and checks proofs with the cluster secret; `now` is in seconds of Unix time."""

    def __init__(self, secret: ClusterSecret) -> None:
        self._mac = PeerMac(*secret.derive_all(_LABEL))

    def make(self, agent: str, method: str, path: str, now: float) -> str:
        """The header's value."""
        return f"{int(now)} {self._mac.sign(Target(agent, str(int(now))), method, path, '')}"

    def check(self, value: str, agent: str, method: str, path: str, now: float) -> bool:
        """Whether it is one for this command, and not too old."""
        at, _, mac = value.partition(" ")
        if not (at.isascii() and at.isdecimal() and len(at) < 16 and abs(now - int(at)) <= PROOF_S):
            return False
        return self._mac.verify(mac, Target(agent, at), method, path, "")
