"""The durations of replication, and the clock that measures them."""

import asyncio
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Timing:
    """The intervals and timeouts of replication, in seconds."""

    poll_s: float = 0.1
    """How often the gossiped reports are checked for changes. A push waits for about four such checks."""
    members_s: float = 2.0
    """How often the members, the images in use and the expiry dates are checked, and the known names are saved."""
    sweep_s: float = 30.0
    """How often unused blobs are deleted, and how often the node searches for a source of lost images."""
    retry_s: float = 0.25
    """The first pause after a failed copy. It doubles with each failure."""
    decline_s: float = 30.0
    """The longest pause after a failed copy. A node with very many copies to make pauses longer, to limit its
    retries.
    """
    emptying_s: float = 10.0
    """How long a node that stops keeping copies waits before it deletes any.

    It has to exceed the delay of gossip. Otherwise nodes that are drained at the same moment would rely on each other's
    copies.
    """
    confirm_s: float = 60.0
    """How long a push waits for a second copy, in addition to the time that `confirm_bytes_per_s` allows."""
    confirm_bytes_per_s: int = 2_000_000
    """The assumed rate of copying. The image's size divided by this rate is added to `confirm_s`."""
    removal_s: float = 2.0
    """The maximum time that a removal waits for all holders to delete the image."""
    joining_s: float = 5.0
    """How long a starting node waits for the records of other members before it trusts its own."""
    restart_s: float = 15.0
    """How long a push waits, instead of failing, when no node that keeps copies is left.

    The time counts from when the last such node has gone, which may only be restarting.
    """
    orphaned_s: float = 20.0
    """How long a referrer has to be without its subject before a node votes to remove it. It has to exceed the delay of
    gossip, because the subject may have been given another name that this node does not know yet.
    """


def monotonic() -> float:
    """The event loop's clock."""
    return asyncio.get_running_loop().time()
