"""Spools and transfers, for tests of those classes."""

from pathlib import Path
from types import SimpleNamespace

from mirror.core.budget import Budget
from mirror.core.disk import DiskGuard
from mirror.p2p.pieces.uploader import Availability
from mirror.p2p.transfers.single_flight import Transfers
from mirror.p2p.transfers.spool import Spool


def spool_in(directory: Path, bytes_max: int) -> Spool:
    """A spool with the default limits for free space."""
    return Spool(directory, bytes_max, DiskGuard())


def transfers_of(
    spool: Spool, store, blame=lambda *_: None, *, pieces=lambda: False, may_share=lambda *_: True
) -> Transfers:
    """`Transfers` that report wrong bytes to the function `blame`."""
    return Transfers(spool, store, SimpleNamespace(blame=blame), budget=Budget(), may_share=may_share, pieces=pieces)


def availability_of(pieces=lambda *_: None, holds=lambda _digest: True) -> Availability:
    """The pieces of a node that is not about to start a download."""
    return Availability(SimpleNamespace(pieces=pieces, opens=lambda *_: False), SimpleNamespace(holds=holds))
