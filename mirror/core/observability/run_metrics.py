"""The totals of one run of the agent, from which the dashboard computes exact sums for a time range.

Prometheus' `increase()` is not exact enough for pulls, which come in bursts right after an agent starts. It ignores the
value that a series had at its first scrape. It misses a restart if the counter has passed its old value by the next
scrape. It also extrapolates.

These series have a label `run` that is new for each process, so they never reset. The total for a time range is the
last value in the range. If the run began before the range, the first value is subtracted (`k8s/dashboard.py`).

The totals still differ from a registry's counts:

- They lack what an agent served between its last scrape and its exit, and the bytes that were still on their way when
  it aborted a download.
- A prefetched image counts even if it is never used. `ctr pull` counts once for each manifest.
- Pulls by digest do not count as served during an outage, because they need no registry. Pulls by tag are counted up to
  30 seconds late.
- A pull that fails after a scrape raises the savings for a while.

Unlike the totals, the dashboard's graphs miss what an agent did before its first scrape, and its first event of each
kind.
"""

import secrets
import time
from typing import TYPE_CHECKING, Final, NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from prometheus_client.core import Metric


class Totals(NamedTuple):
    """Counts since the agent started. A count can decrease a little when the outcome of a pull becomes known."""

    served_bytes: int
    upstream_bytes: int
    pulls: int
    upstream_pulls: int
    outage_pulls: int
    errors: int
    failed_pulls: int


HELP: Final = {
    "served_bytes": "Bytes served to clients, less those from the cluster for failed pulls. A prefetch and its pull "
    "count once.",
    "upstream_bytes": "Bytes downloaded from all registries.",
    "pulls": "Image pulls, less the failed ones whose manifest came from the cluster. A prefetch and its pull count "
    "once.",
    "upstream_pulls": "Image pulls whose manifest came from a registry.",
    "outage_pulls": "Pulls by tag that got all of the last known image while the registry was down or rate limited.",
    "failed_pulls": "Pulls that failed because neither the cluster nor the registry could serve them.",
    "errors": "Client requests that failed with a 5xx status, and objects that did not match their digest.",
}


class RunCollector(Collector):
    """Reads the totals at each scrape."""

    def __init__(self, totals: Callable[[], Totals]) -> None:
        self._totals = totals
        self._exported = dict.fromkeys(Totals._fields, 0)
        self._run = secrets.token_hex(4)
        self._started_at = time.monotonic()

    def collect(self) -> Iterable[Metric]:
        """Yield the start time of the run, and its totals."""
        start = GaugeMetricFamily("skvaller_run_start_time_seconds", "Unix time of the agent's start.", labels=["run"])
        # The clock of a new node may be set after the agent has started.
        start.add_metric([self._run], round(time.time() - (time.monotonic() - self._started_at)))
        yield start
        for name, value in self._totals()._asdict().items():
            family = CounterMetricFamily(f"skvaller_run_{name}", HELP[name], labels=["run"])
            # Prometheus would take a decrease for a restart, so the counter stands still until the total catches up.
            self._exported[name] = max(self._exported[name], value)
            family.add_metric([self._run], self._exported[name])
            yield family
