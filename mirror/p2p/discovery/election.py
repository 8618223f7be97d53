"""Decides when this node should take or renew a Kubernetes Lease. The module `lease` makes the API calls.

The holder of the Lease is the *seed*. The Lease names it by the `host:port` through which other agents join. The seed
has no other privileges, so two seeds at once, or none for a while, do not harm a cluster that has formed. For the same
reason, a holder that cannot reach the API server need not step down.

As in client-go's leader election, a Lease expires when it has not changed for some time on the local clock. The
timestamps in the Lease are not used, because they come from other machines' clocks. client-go waits for the Lease's
whole duration after it has seen the last renewal, so a takeover needs longer than that duration. Here a takeover should
be complete within the duration, so the wait is shortened by `MARGIN_S`.
"""

from dataclasses import dataclass
from typing import Final

LEASE_DURATION_S: Final = 15
"""The duration that agents write into the Lease. A holder that stops renewing is replaced within this time."""
RENEW_S: Final = 3.0
"""How often the holder renews the Lease, and the other candidates poll it."""
MARGIN_S: Final = 2 * RENEW_S
"""How long before the end of its duration a Lease may be taken. One `RENEW_S` covers the delay until a candidate sees a
renewal, and one covers the API calls. The holder still has two attempts to renew, of which one must succeed.
"""


@dataclass(frozen=True, slots=True)
class Lease:
    """The fields of a Lease that an election needs. `holder` is empty if it was released or never taken."""

    holder: str
    version: str
    """The Lease's resourceVersion, which changes with every write."""

    duration_s: float


class Election:
    """One candidate's view of a Lease. `me` is its identity."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._seen: Lease | None = None
        self._changed_at = 0.0

    @property
    def holder(self) -> str:
        """The holder at the last poll, or an empty string."""
        return self._seen.holder if self._seen else ""

    @property
    def mine(self) -> bool:
        """Whether this node was the holder at the last poll."""
        return self.holder == self._me

    def observe(self, lease: Lease, now: float) -> bool:
        """Record the current state of the Lease, and return whether this node should take or renew it."""
        if self._seen is None or self._seen.version != lease.version:
            self._changed_at = now
        self._seen = lease
        return self.mine or not lease.holder or now >= self._expires_at(lease)

    def wait_s(self, now: float) -> float:
        """Return the seconds until the next poll: `RENEW_S`, or less if the Lease expires sooner."""
        if self._seen is None or self.mine:
            return RENEW_S
        return min(RENEW_S, max(0.0, self._expires_at(self._seen) - now))

    def _expires_at(self, lease: Lease) -> float:
        return self._changed_at + max(RENEW_S, lease.duration_s - MARGIN_S)
