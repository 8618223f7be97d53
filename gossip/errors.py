"""The exceptions of this package.

A bad message from a peer raises nothing to the caller. It is counted and dropped, so `DecodeError` stays internal.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from gossip.addresses import host_port


class GossipError(Exception):
    """The base class of this package's errors."""


class ConfigError(GossipError, ValueError):
    """A setting is invalid. Nothing was started."""

    def __init__(self, name: str, value: object, allowed: str) -> None:
        super().__init__(f"{name} is {value}, but must be {allowed}")
        self.name = name
        self.value = value
        self.allowed = allowed


class BindError(GossipError, OSError):
    """A port is in use, or the bind address does not belong to this machine. Nothing was started."""


class EpochFileError(GossipError, OSError):
    """The epoch file cannot be read or written."""


class DuplicateNameError(GossipError):
    """Another running node has this node's name. This node has stopped sending, and must be closed."""


class NotRunningError(GossipError):
    """The node was closed, so a wait can no longer succeed."""


class JoinCause(Enum):
    """The reason why a node cannot join through a seed."""

    UNKNOWN_HOST = "unknown_host"
    """The seed's host name cannot be resolved."""
    NO_ANSWER = "no_answer"
    """No connection was made, or its handshake did not finish."""
    WRONG_PORT = "wrong_port"
    """The port is a node's publish port, or belongs to another kind of server."""
    OTHER_SECRET = "other_secret"  # noqa: S105 - not a secret
    """The two nodes have no secret in common, or only one of them has a secret."""
    OTHER_CLUSTER = "other_cluster"
    """The seed accepts the secret, but ignores this node. Usually the seed has another cluster name. More rarely it has
    the same node name as this node, speaks an incompatible protocol version, or hangs.
    """
    LOOPBACK = "loopback"
    """This node advertises a loopback address, at which members on other machines cannot reach it."""


@dataclass(frozen=True, slots=True)
class SeedProblem:
    """Why a node cannot join through one address. `str` gives a message: the address, followed by `detail`."""

    host: str
    port: int
    cause: JoinCause
    detail: str

    def __str__(self) -> str:
        return f"{host_port(self.host, self.port)} {self.detail}"


class JoinError(GossipError):
    """The node has not joined, or members on other machines cannot reach it. It is still running, and keeps trying.

    `problems` has an entry for each tested address that does not work. It is empty if none was found, as when the node
    is its only seed.
    """

    def __init__(self, problems: Sequence[SeedProblem]) -> None:
        super().__init__(problems)
        self.problems = tuple(problems)

    def __str__(self) -> str:
        reasons = "; ".join(map(str, self.problems))
        return f"cannot join: {reasons or 'this node has no seed but itself, and no other node has contacted it'}"


class UnansweredError(GossipError):
    """A member did not respond to a request in time or is unknown, or this node is not running."""


class DecodeError(GossipError, ValueError):
    """Received bytes are not a valid message for this node. `reason` is malformed, oversized, cluster or version."""

    def __init__(self, detail: str, reason: str = "malformed") -> None:
        super().__init__(detail)
        self.reason = reason
