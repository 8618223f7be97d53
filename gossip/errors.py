"""The exceptions of this package.

A bad message from a peer raises nothing to the caller. It is counted and dropped, so `DecodeError` stays internal.
"""

from __future__ import annotations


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


class UnansweredError(GossipError):
    """A member did not respond to a request in time, or is unknown."""


class DecodeError(GossipError, ValueError):
    """Received bytes are not a valid message for this node. `reason` is malformed, oversized, cluster or version."""

    def __init__(self, detail: str, reason: str = "malformed") -> None:
        super().__init__(detail)
        self.reason = reason
