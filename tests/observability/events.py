"""Faults and routine events as series for `promtool test rules`, with the warnings that each raises.

Each event has its own cluster, and all clusters have the same node names. Nodes a and b are lasting and run the outage
check, and c is a worker. The event happens at minute 0, after a healthy hour. All nodes pull a release at minute 2.
"""

import re
from functools import cache

from gossip import Config, Node
from mirror.core.observability.metrics import Metrics
from tests.manual_pages.metrics import metrics_named_in
from tests.observability.prometheus import RULES

START, END, STEP = -64, 80, 2
MINUTES = range(START, END, STEP)
RELEASE = 2
SERVED = 'skvaller_requests_total{face="client",registry="r",source="peer",status="2xx"}'
ASIDE = 'skvaller_requests_total{face="client",registry="r",source="aside",status="5xx"}'
BYTES = 'skvaller_content_bytes_total{face="client",registry="r",source="peer"}'
ADDED = 'skvaller_store_events_total{event="ContentAdded"}'
MEMBERS = "skvaller_gossip_members_normal"
UNREACHABLE = "skvaller_peers_unreachable"
STARTED_AT = "process_start_time_seconds"


class Cluster:
    """The scrapes of a healthy cluster. Each method changes them for some nodes, and returns the cluster."""

    def __init__(self, nodes="abc", bypassing="", *, is_idle=False):
        healthy = _first_scrape() | {"up": 1, STARTED_AT: -86400, MEMBERS: len(nodes) - 1}
        self._scrapes = {(node, minute): dict(healthy) for node in nodes for minute in MINUTES}
        self._replaced_at = {}
        self.add(nodes, SERVED, 40, START).add(nodes, BYTES, 1e9, START).add(nodes, ADDED, 500, START)
        if not is_idle:
            asking = set(nodes) - set(bypassing)
            self.add(asking, SERVED, 4).add(asking, BYTES, 1e8).add(nodes, ADDED, 3)

    def _between(self, nodes, start, end=END):
        return [each for (node, at), each in self._scrapes.items() if node in nodes and start <= at < end]

    def gauge(self, nodes, series, value, start=0, end=END):
        for scrape in self._between(nodes, start, end):
            if scrape.get("up"):
                scrape[series] = value
        return self

    def add(self, nodes, series, amount, *minutes):
        for minute in minutes or [RELEASE]:
            for scrape in self._between(nodes, minute):
                if scrape.get("up"):
                    scrape[series] = scrape.get(series, 0) + amount
        return self

    def gap(self, reason, nodes="ab"):
        """The release lacks spare copies, which the agents count after four reports."""
        return self.gauge(nodes, f'skvaller_cover_gaps{{reason="{reason}"}}', 1, RELEASE + 20)

    def registry(self, nodes, state):
        labels = f'{{registry="r",state="{state}"}}'
        self.gauge(nodes, f"skvaller_registry_state{labels}", 1, RELEASE)
        return self.gauge(nodes, f"skvaller_registry_state_start_time_seconds{labels}", 60 * -START, RELEASE)

    def down(self, node, start=0, end=END, *, new_pod=False):
        """An agent stops, and starts again with new counters. The others' probes notice before gossip does."""
        for scrape in self._between(node, start, end):
            scrape.clear()
            scrape["up"] = 0
        for scrape in self._between(node, end):
            del scrape[SERVED], scrape[BYTES]
            scrape[STARTED_AT] = 60 * (end - START)
        if new_pod:
            self._replaced_at[node] = start
        others = {name for name, _ in self._scrapes} - {node}
        self.add(others, MEMBERS, -1, start).add(others, MEMBERS, 1, end)
        return self.gauge(node, ADDED, 0, end, end + STEP).gauge(others, UNREACHABLE, 1, start, start + STEP)

    def no_target(self, nodes, start, end=END):
        for scrape in self._between(nodes, start, end):
            scrape.clear()
        return self

    def input_series(self, cluster):
        """The series with the labels that the chart's PodMonitor adds."""
        found = {}
        for (node, minute), scrape in self._scrapes.items():
            pod = f"{node}-{int(minute >= self._replaced_at.get(node, END))}"
            target = f'cluster="{cluster}",namespace="skvaller",job="skvaller/skvaller",instance="{node}",pod="{pod}"'
            for series, value in scrape.items():
                name, _, labels = series.rstrip("}").partition("{")
                found.setdefault(f"{name}{{{target},{labels}}}", {})[minute] = value
        return [{"series": series, "values": _text(values)} for series, values in found.items()]


def _text(values):
    return " ".join(str(values.get(minute, "stale" if minute - STEP in values else "_")) for minute in MINUTES)


@cache
def _first_scrape():
    """What a new agent exports, as far as the rules read it. The histogram of its lag is left out."""
    metrics = Metrics(version="1")
    metrics.collect_from(Node(Config(name="a")))
    metrics.mirroring.set(1)
    metrics.store_answers.set(1)
    named = metrics_named_in(RULES.read_text()) - {"skvaller_event_loop_lag_seconds_bucket"}
    samples = re.findall(r"(?m)^(\w+)(\S*) (\S+)$", metrics.render().decode())
    return {name + labels: float(value) for name, labels, value in samples if name in named}


RETRIES = range(RELEASE, END, 5)
"""The kubelet retries a failed pull every five minutes."""
EVENTS = {
    # Faults that cost outage cover, or will.
    "the peer port is closed everywhere": (
        Cluster().gauge("abc", UNREACHABLE, 2).add("abc", ASIDE, 1),
        "PeersUnreachable",
    ),
    "workers cannot reach lasting nodes": (Cluster().gauge("c", UNREACHABLE, 1), "PeersUnreachable"),
    "the peer certificate has expired": (Cluster().gauge("abc", UNREACHABLE, 1), "PeersUnreachable"),
    "the kill switch is left on": (Cluster().gauge("abc", "skvaller_mirroring", 0), "SwitchedOff"),
    "one worker has no config_path": (Cluster(bypassing="c"), "Bypassed"),
    # The lasting nodes' spare copies pass their client ports.
    "no node has a config_path": (Cluster(bypassing="abc").add("ab", SERVED, 4, RELEASE + 4), "Bypassed"),
    "the settings are invalid": (
        Cluster()
        .gauge("abc", "skvaller_settings_refused", 1)
        .add("abc", 'skvaller_reloads_total{result="refused"}', 1, 0),
        "SettingsRefused",
    ),
    "gossip is closed on one node": (
        Cluster().gauge("ab", MEMBERS, 1).gauge("c", MEMBERS, 0).gap("no_lasting_node", "c"),
        "MembersMissing SpareCopiesMissing",
    ),
    "two halves have two secrets": (
        Cluster("abcd").gauge("abcd", MEMBERS, 1).gap("no_lasting_node", "cd"),
        "MembersMissing SpareCopiesMissing",
    ),
    "only the agents lack a CA": (
        Cluster()
        .gauge("abc", "skvaller_registries_cut_off", 1, RELEASE)
        .registry("abc", "cut_off")
        .gap("unservable_listed_image"),
        "CutOff SpareCopiesMissing",
    ),
    "an agent stays dead": (Cluster().down("c"), "Down"),
    "the disks of lasting nodes are full": (Cluster().gap("no_space").gap("no_lasting_copy"), "SpareCopiesMissing"),
    "a node with its own images loses its pod": (Cluster().gap("agent_stopped"), "SpareCopiesMissing"),
    "no agent has seen a pull secret": (Cluster().gap("no_grant"), "SpareCopiesMissing"),
    "the login of the agents has expired": (Cluster().gap("unservable_listed_image"), "SpareCopiesMissing"),
    "a registry is down": (Cluster().registry("c", "down").add("c", SERVED, 4, *RETRIES), "RegistryDown"),
    # Faults that only the outage guide's check of the nodes finds. The first looks like `hosts.onlyNamed`.
    "one hosts.toml is overwritten": (Cluster().gauge("ab", 'skvaller_cover_check{result="not_covered"}', 1), ""),
    "a pool has no agents": (Cluster("abcd").down("d", START).no_target("d", START), ""),
    # Faults that cost no cover. No metric shows a clock, except in the times that an agent reports.
    "layers are discarded and restored": (
        Cluster().gauge("abc", "skvaller_unservable_running_images", 1, RELEASE, RELEASE + 6),
        "",
    ),
    "a link is slow": (Cluster().add("ab", "skvaller_stalls_total", 3), ""),
    "a clock is 20 minutes ahead": (Cluster().add("c", STARTED_AT, 1200, 0), ""),
    # Routine events.
    "a rolling update": (
        Cluster().down("a", 0, 2, new_pod=True).down("b", 2, 4, new_pod=True).down("c", 4, 6, new_pod=True),
        "",
    ),
    "a lasting node reboots": (Cluster().down("a", 0, 8), ""),
    "a node is removed": (Cluster().down("c").no_target("c", 2), ""),
    "a node loses its power": (Cluster().down("c").no_target("c", 8), ""),
    "a node is added": (Cluster().down("c", START, 2).no_target("c", START, 0), ""),
    "the first installation": (
        Cluster().down("a", START, 2).down("b", START, 2).down("c", START, 2).no_target("abc", START, 0),
        "",
    ),
    "no pod pulls": (Cluster(is_idle=True), ""),
    "a cluster has one node": (Cluster("a"), ""),
    "a pod has a wrong pull secret": (
        Cluster().add(
            "c", 'skvaller_requests_total{face="client",registry="r",source="none",status="4xx"}', 2, *RETRIES
        ),
        "",
    ),
    # The agents cannot tell a typo from a fault.
    "a tag is mistyped": (
        Cluster().add("c", ASIDE.replace("5xx", "4xx"), 1, *RETRIES).gap("unservable_listed_image"),
        "SpareCopiesMissing",
    ),
    "a registry is mistyped": (
        Cluster().registry("c", "down").add("c", ASIDE, 1, *RETRIES).gap("unservable_listed_image"),
        "RegistryDown SpareCopiesMissing",
    ),
}
