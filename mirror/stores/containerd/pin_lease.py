"""The containerd lease that holds the pinned objects of one namespace, and its renewal.

The lease expires unless an agent renews it, so pins do not outlive an uninstall. containerd cannot change the expiry of
a lease. A renewal therefore copies the pins to a temporary lease, replaces `LEASE`, and copies them back. At every step
one of the two leases holds each pin, so a crash loses none.

The name stays the same because operators and earlier releases know it. Those releases created the lease without an
expiry, which counts as a renewal that is due.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.oci import Digest
    from mirror.stores.containerd.client import Containerd

LEASE: Final = "skvaller"
"""The name of the lease. `ctr leases rm skvaller` releases all pins."""
RENEWING: Final = "skvaller-renewing"
"""The lease that holds the pins while `LEASE` is replaced."""
COLLECTING: Final = "skvaller-collects-garbage"
"""An empty lease that is created and deleted to start a garbage collection."""

LIFETIME_S: Final = 30 * 3600.0
RENEWAL_INTERVAL_S: Final = 6 * 3600.0
"""So pins survive at least 24 hours without an agent, which covers a node's maintenance. A longer lifetime keeps disk
space from the kubelet for longer after an uninstall. Each renewal costs two calls for each pin."""

CALLS_MAX: Final = 16
"""The most pins that one step adds. A new layer waits for one step, and containerd discards it about 200 ms after the
pull."""


class PinLease:
    """Keeps one namespace's lease equal to a list of digests. Call `open` first.

    The methods raise `UnavailableError`. After that, start over with a new object.
    """

    def __init__(self, containerd: Containerd, namespace: str) -> None:
        self._containerd = containerd
        self._namespace = namespace
        self._name = LEASE
        self._held: set[Digest] = set()
        self._expires_at = 0.0
        self._previous = ""  # the lease to delete once the current one is complete

    async def open(self) -> set[Digest]:
        """Create the lease if it is missing, and return what earlier runs pinned."""
        expiries = await self._containerd.lease_expiries(self._namespace)
        if COLLECTING in expiries:
            await self._containerd.delete_lease(self._namespace, COLLECTING)
        if LEASE in expiries:
            self._held, self._expires_at = await self._containerd.leased(self._namespace, LEASE), expiries[LEASE]
        else:
            await self._create(LEASE)
        if RENEWING in expiries:  # a renewal was interrupted
            self._previous = RENEWING
            return self._held | await self._containerd.leased(self._namespace, RENEWING)
        return set(self._held)

    async def step(self, wanted: Sequence[Digest]) -> bool:
        """Move the lease toward `wanted`, adding its last digests first. Returns whether nothing is left to do."""
        missing = [digest for digest in reversed(wanted) if digest not in self._held]
        for digest in missing[:CALLS_MAX]:
            await self._containerd.hold(self._namespace, self._name, digest)
            self._held.add(digest)
        if len(missing) > CALLS_MAX:
            return False
        for digest in sorted(self._held.difference(wanted)):
            await self._containerd.release(self._namespace, self._name, digest)
            self._held.remove(digest)
        if self._previous:
            await self._containerd.delete_lease(self._namespace, self._previous)
            self._previous = ""
        if self._name == LEASE and not self._is_due():
            return True
        self._previous = self._name
        await self._create(RENEWING if self._name == LEASE else LEASE)
        return False

    async def collect_garbage(self) -> None:
        """Have containerd delete what was released, and wait for that."""
        await self._containerd.create_lease(self._namespace, COLLECTING)
        await self._containerd.delete_lease(self._namespace, COLLECTING, collect=True)

    async def _create(self, name: str) -> None:
        self._name, self._held, self._expires_at = name, set(), time.time() + LIFETIME_S
        await self._containerd.create_lease(self._namespace, name, self._expires_at)

    def _is_due(self) -> bool:
        """Whether to renew. The lease also expires at the wrong time after the clock was set back."""
        return abs(self._expires_at - time.time() - LIFETIME_S) > RENEWAL_INTERVAL_S
