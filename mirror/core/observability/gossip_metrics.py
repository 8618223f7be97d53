"""Exports the gossip node's own counters and gauges as Prometheus metrics. They are read at each scrape."""

from collections.abc import Iterable, Mapping
from dataclasses import fields
from typing import TYPE_CHECKING, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

if TYPE_CHECKING:
    from prometheus_client.core import Metric

    from gossip import Node

COUNTERS: Final = {
    "messages_in": "Gossip messages received.",
    "messages_out": "Gossip messages sent. A published message counts once.",
    "bytes_in": "Bytes of gossip messages received.",
    "bytes_out": "Bytes of gossip messages sent. A published message counts once.",
    "duplicates": "Duplicate deltas received. They are normal, because every neighbour forwards everything.",
    "dropped": "Messages or parts of messages that were dropped, by reason.",
    "gaps": "Gaps detected in the sequence of messages or deltas.",
    "pulls": "Requests to other members for missing updates.",
    "syncs": "Comparisons with another member that found a difference.",
    "rebases": "Restarted members whose content list did not have to be sent again.",
    "audit_mismatches": "Content lists that did not match their hash and were downloaded again. Above 0 is a bug.",
    "conflicts": "Times that another node with this node's name was detected.",
    "suspicions": "Members that this node's own probes suspected of failure.",
    "downs": "Members that this node saw go down.",
    "refutations": "Times that this node refuted a suspicion of its own failure.",
    "refused_keys": "Objects and tags of this node that exceed a limit and are not advertised.",
    "refused_connections": "Connections to the gossip ports without the cluster secret.",
}
GAUGES: Final = {
    "members_normal": "Other members that are healthy.",
    "members_last": "Other members that are silent, suspected or reported down. They are tried last.",
    "members_hidden": "Other members that are down or have left.",
    "keys": "Distinct objects and tags in the index.",
    "pairs": "(Object or tag, member) pairs in the index.",
    "index_bytes": "Approximate memory usage of the index.",
    "owners_behind": "Members with updates that this node has not received yet.",
    "lag_seconds": "How long the oldest missing update has been known to be missing.",
}


class GossipCollector(Collector):
    """Reads one node's counters and gauges."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def collect(self) -> Iterable[Metric]:
        """Yield one metric for each counter and gauge. A counter that is a mapping gets the label `reason`."""
        counters = self._node.counters
        gauges = self._node.gauges()
        for field in fields(counters):
            value = getattr(counters, field.name)
            reasons = ["reason"] if isinstance(value, Mapping) else []
            family = CounterMetricFamily(f"skvaller_gossip_{field.name}", _help(COUNTERS, field.name), labels=reasons)
            for reason, count in value.items() if isinstance(value, Mapping) else [("", value)]:
                family.add_metric([reason] if reasons else [], count)
            yield family
        for field in fields(gauges):
            value = getattr(gauges, field.name)
            yield GaugeMetricFamily(f"skvaller_gossip_{field.name}", _help(GAUGES, field.name), value=value)


def _help(texts: Mapping[str, str], name: str) -> str:
    # A missing help text is a bug that a test finds. It must not fail the whole scrape.
    return texts.get(name, name.replace("_", " "))
