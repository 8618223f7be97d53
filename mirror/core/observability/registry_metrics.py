"""Exports the state of each registry (`mirror.core.registry_state`) as metrics."""

import time
from typing import TYPE_CHECKING, Final

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from prometheus_client.core import Metric

    from mirror.core.registry_state import Status

_LABELS: Final = ("registry", "state")


def is_test_pull(registry: str) -> bool:
    """Whether this registry's name is reserved as invalid (RFC 6761). `skvaller doctor` pulls from such a name on
    purpose.
    """
    return registry.endswith(".invalid")


class RegistryCollector(Collector):
    """Reads the `states` at each scrape. `label` returns a registry's label, which several registries may share."""

    def __init__(self, states: Callable[[], Mapping[str, Status]], label: Callable[[str], str]) -> None:
        self._states = states
        self._label = label

    def collect(self) -> Iterable[Metric]:
        """Return each registry's current state, and the time at which that state began.

        If registries with the same label are in the same state, the earliest time is reported.
        """
        lasted_s: dict[tuple[str, str], float] = {}
        for registry, status in self._states().items():
            if not is_test_pull(registry):
                labels = self._label(registry), status.state.value
                lasted_s[labels] = max(status.lasted_s, lasted_s.get(labels, 0))
        state = GaugeMetricFamily("skvaller_registry_state", "1 for each registry's current state.", labels=_LABELS)
        start = GaugeMetricFamily(
            "skvaller_registry_state_start_time_seconds", "Unix time at which the current state began.", labels=_LABELS
        )
        for labels, seconds in lasted_s.items():
            state.add_metric(labels, 1)
            start.add_metric(labels, round(time.time() - seconds))
        return state, start
