"""Proves that the sender of a command can read the cluster secret, without sending the secret.

The proof is a header with a message authentication code (MAC) over the agent's name, the time, the method, and the path
with its query.

Another process can intercept a proof, for example by listening on the agent's port. That process can repeat the same
command at the same agent until the proof expires. It cannot use the proof for another agent or another command.
"""

from typing import TYPE_CHECKING, Final

from mirror.p2p.cluster.members import Target
from mirror.p2p.peers.mac import PeerMac

if TYPE_CHECKING:
    from gossip import ClusterSecret

HEADER: Final = "Skvaller-Proof"
TOKEN_HEADER: Final = "Skvaller-Push-Token"  # noqa: S105 (its name)
"""The header that carries the push token, which is accepted instead of a proof by the commands for pushed images.

The token needs its own header, because the client listener removes a push token from `Authorization`.
"""
PROOF_S: Final = 60
"""How far the time in a proof may differ from the agent's clock, in either direction."""
_LABEL: Final = b"skvaller command"


class CommandProof:
    """Creates and checks proofs with the cluster secret. `now` is Unix time in seconds."""

    def __init__(self, secret: ClusterSecret) -> None:
        self._mac = PeerMac(*secret.derive_all(_LABEL))

    def make(self, agent: str, method: str, path: str, now: float) -> str:
        """Return the value of the proof header for a command to the agent whose name is `agent`."""
        return f"{int(now)} {self._mac.sign(Target(agent, str(int(now))), method, path, '')}"

    def check(self, value: str, agent: str, method: str, path: str, now: float) -> bool:
        """Whether the header's value is a valid proof for this command, and has not expired."""
        at, _, mac = value.partition(" ")
        if not (at.isascii() and at.isdecimal() and len(at) < 16 and abs(now - int(at)) <= PROOF_S):
            return False
        return self._mac.verify(mac, Target(agent, at), method, path, "")
