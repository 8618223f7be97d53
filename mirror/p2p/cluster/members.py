"""A member that has something, whoever asks it: its name and epoch, and how it is reached."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.oci import Digest


@dataclass(frozen=True, slots=True)
class Holder:
    """A member that has a digest, as far as this node knows: how to reach it, and how much it is to be preferred."""

    target: Target
    url: str
    zone: str
    suspect: bool = False
    protects: bool = True
    """Whether it keeps to what other members protect (`mirror.p2p.cluster.protection`)."""
    pieces: bool = False
    """Whether it gives and takes pieces (`mirror.p2p.pieces`)."""


@dataclass(frozen=True, slots=True)
class Target:
    """The member that a request is meant for: its name and its epoch."""

    name: str
    epoch: str


class Index(Protocol):
    """Who holds what, and who is who."""

    def me(self) -> Target:
        """Who this node is."""
        ...

    def holders(self, digest: Digest) -> Sequence[Holder]:
        """The visible holders of a digest, this node excluded."""
        ...

    def member(self, name: str) -> Holder | None:
        """How to reach a member."""
        ...
