"""The durations of replication, and the clock that measures them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Timing:
    """All durations of replication, in seconds."""

    poll_s: float = 0.1
    """How often the gossiped reports are checked for changes. A push waits for about four such checks."""
    members_s: float = 2.0
    """How often the members, the images in use and the expiry dates are checked, and the known names are saved."""
    sweep_s: float = 30.0
    """How often unused blobs are deleted, and a source for lost images is looked for."""
    retry_s: float = 0.25
    decline_s: float = 30.0
    """The first and the longest pause after a failed copy."""
    emptying_s: float = 10.0
    """How long a node that stops keeping copies waits before it deletes any. It has to exceed the delay of gossip:
    nodes that are drained at the same moment must not count on each other."""
    confirm_s: float = 60.0
    """How long a push waits for a second copy, plus one second for each `confirm_bytes_per_s`."""
    confirm_bytes_per_s: int = 2_000_000
    removal_s: float = 2.0
    """How long a removal waits until all holders have deleted the image."""
    joining_s: float = 5.0
    """How long a starting node waits for the records of other members before it trusts its own."""
    restart_s: float = 15.0
    """How long after the last node that keeps copies has gone a push still waits for it to return."""
    orphaned_s: float = 20.0
    """How long a referrer has to be without its subject before a node votes to remove it. It has to exceed the delay
    of gossip, because the subject may have just got another name."""


def monotonic() -> float:
    """The event loop's clock."""
    return asyncio.get_running_loop().time()
