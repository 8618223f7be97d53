"""The Grafana dashboard, as code. `python -m tests.observability.dashboard` writes the JSON that the chart brings."""

from __future__ import annotations

from itertools import count
from pathlib import Path
from string import ascii_uppercase
from typing import TYPE_CHECKING, Final

from grafana_foundation_sdk.builders.common import (
    ReduceDataOptions,
    StackingConfig,
    VizLegendOptions,
    VizTooltipOptions,
)
from grafana_foundation_sdk.builders.dashboard import Dashboard, DatasourceVariable, QueryVariable, Row
from grafana_foundation_sdk.builders.prometheus import Dataquery
from grafana_foundation_sdk.builders.stat import Panel as Stat
from grafana_foundation_sdk.builders.timeseries import Panel as TimeSeries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.common import LegendDisplayMode, LegendPlacement, StackingMode, TooltipDisplayMode
from grafana_foundation_sdk.models.dashboard import DataSourceRef, VariableRefresh, VariableSort

if TYPE_CHECKING:
    from collections.abc import Iterator

FILE: Final = Path(__file__).parent.parent.parent / "k8s" / "chart" / "dashboards" / "skvaller.json"
SOURCE: Final = DataSourceRef(type_val="prometheus", uid="$datasource")
NODES: Final = 'instance=~"$instance"'
CLIENT: Final = 'face="client"'


def select(metric: str, where: str = "") -> str:
    """A metric of the chosen nodes."""
    return f"{metric}{{{', '.join(filter(None, (NODES, where)))}}}"


def total(query: str, by: str = "") -> str:
    """A query summed over the nodes, by some labels."""
    return f"sum by ({by}) ({query})" if by else f"sum({query})"


def rate(metric: str, by: str = "", where: str = "") -> str:
    """The rate of a counter."""
    return total(f"rate({select(metric, where)}[$__rate_interval])", by)


def grown(metric: str, where: str = "") -> str:
    """How much a counter grew in the range that is shown."""
    return total(f"increase({select(metric, where)}[$__range])")


def quantile(share: float, metric: str, by: str = "") -> str:
    """A quantile of a histogram."""
    return f"histogram_quantile({share}, {rate(f'{metric}_bucket', f'{by}, le' if by else 'le')})"


def number(title: str, text: str, unit: str, query: str) -> Stat:
    """A panel with one number."""
    panel = Stat().title(title).description(text).unit(unit).datasource(SOURCE).height(4).span(6)
    panel = panel.reduce_options(ReduceDataOptions().calcs(["lastNotNull"]))
    return panel.with_target(Dataquery().expr(query).instant().ref_id("A"))


def lines(title: str, text: str, unit: str, *series: tuple[str, str], stacked: bool = False) -> TimeSeries:
    """A panel with lines over time; `series` are queries and what their lines are called."""
    legend = VizLegendOptions().display_mode(LegendDisplayMode.LIST).placement(LegendPlacement.BOTTOM).show_legend(True)
    tooltip = VizTooltipOptions().mode(TooltipDisplayMode.MULTI)
    panel = TimeSeries().title(title).description(text).unit(unit).datasource(SOURCE).min(0).height(8).span(12)
    panel = panel.legend(legend).tooltip(tooltip).fill_opacity(30 if stacked else 0)
    if stacked:
        panel = panel.stacking(StackingConfig().mode(StackingMode.NORMAL))
    for letter, (query, name) in zip(ascii_uppercase, series, strict=False):
        panel = panel.with_target(Dataquery().expr(query).legend_format(name).ref_id(letter))
    return panel


def pulls() -> Iterator[Stat | TimeSeries]:
    """Where content comes from."""
    given, fetched = grown("skvaller_content_bytes_total", CLIENT), grown("skvaller_upstream_bytes_total")
    yield number(
        "Cache hit ratio",
        "Share of the bytes served to runtimes that did not come from a registry.",
        "percentunit",
        f"1 - {fetched} / {given}",
    )
    yield number("Served to runtimes", "In the selected time range.", "decbytes", given)
    yield number("Downloaded from registries", "In the selected time range.", "decbytes", fetched)
    yield number("Agents", "That were scraped.", "none", f"count({select('skvaller_build_info')})")
    yield lines(
        "Downloads from peers and registries",
        "Traffic between nodes, compared with registry egress.",
        "Bps",
        (rate("skvaller_peer_bytes_total"), "peers"),
        (rate("skvaller_upstream_bytes_total"), "registries"),
    )
    yield lines(
        "Served to runtimes, by source",
        "store: this node had it. peer: another node had it. in flight: a download was already in progress.",
        "Bps",
        (rate("skvaller_content_bytes_total", "source", CLIENT), "{{source}}"),
        stacked=True,
    )
    yield lines(
        "Downloads, by registry",
        "The egress that the cluster causes at each registry.",
        "Bps",
        (rate("skvaller_upstream_bytes_total", "registry"), "{{registry}}"),
        stacked=True,
    )
    yield lines(
        "Responses, by source",
        "aside: the runtime fell back to the registry. none: a HEAD request, or the registry refused.",
        "reqps",
        (rate("skvaller_requests_total", "source", CLIENT), "{{source}}"),
    )
    yield lines(
        "Pulls, by source",
        "Image pulls. Only those from upstream count against a registry's rate limit.",
        "ops",
        (rate("skvaller_pulls_total", "source"), "{{source}}"),
        stacked=True,
    )
    yield lines(
        "Deleted tags served",
        'The registry no longer has these tags. Nodes serve them because of deleted = "keep".',
        "ops",
        (rate("skvaller_deleted_tags_served_total", "registry"), "{{registry}}"),
    )
    yield lines(
        "Misses, by reason",
        "For images that are new to the cluster, absent is normal for the store and for peers.",
        "ops",
        (rate("skvaller_misses_total", "source, reason"), "{{source}} {{reason}}"),
    )

    yield lines(
        "Shared downloads",
        "led: a node downloaded an object for others. followed: it came from such a node. escaped: the "
        "wait was too long, so the node downloaded its own copy.",
        "ops",
        (rate("skvaller_herd_total", "role"), "{{role}}"),
    )
    yield lines(
        "Downloads from peers, by zone",
        "Cloud providers often charge for traffic between zones.",
        "Bps",
        (rate("skvaller_peer_bytes_total", "zone"), "{{zone}} zone"),
        stacked=True,
    )


def speed() -> Iterator[TimeSeries]:
    """How long runtimes wait."""
    yield lines(
        "Time to first byte",
        "From a runtime's request until the first byte.",
        "s",
        (quantile(0.5, "skvaller_first_byte_seconds", "source"), "{{source}} median"),
        (quantile(0.99, "skvaller_first_byte_seconds", "source"), "{{source}} 99th percentile"),
    )
    yield lines(
        "Throughput for objects of 1 MB or more",
        "Median, after the first byte. zone shows whether the peer is in the same zone.",
        "Bps",
        (quantile(0.5, "skvaller_throughput_bytes_per_second", "source, zone"), "{{source}}, zone {{zone}}"),
    )
    yield lines(
        "Slow and broken sources",
        "hedged: a second peer was tried. stalled: a peer was too slow. resumed: another source took over.",
        "ops",
        (rate("skvaller_hedges_total"), "hedged"),
        (rate("skvaller_stalls_total"), "stalled"),
        (rate("skvaller_resumes_total", "source"), "resumed from {{source}}"),
        (rate("skvaller_incomplete_answers_total", "face"), "broke off, {{face}}"),
    )
    yield lines(
        "Corrupt data",
        "suspected: served in full but not committed. blamed: did not match its digest. Should be zero.",
        "ops",
        (rate("skvaller_suspected_deliveries_total"), "suspected"),
        (rate("skvaller_blamed_deliveries_total"), "blamed"),
        (rate("skvaller_misses_total", "source", 'reason="corrupt"'), "corrupt from {{source}}"),
    )


def cluster() -> Iterator[TimeSeries]:
    """The gossip among agents."""
    members = [(state, f"max({select(f'skvaller_gossip_members_{state}')})") for state in ("normal", "last", "hidden")]
    yield lines(
        "Members",
        "The highest count of any node. last: silent or suspected, so tried last. hidden: down or left.",
        "none",
        *((query, state) for state, query in members),
    )
    yield lines(
        "Index",
        "Distinct objects and tags, and (object or tag, node) pairs, as each agent has them.",
        "none",
        (f"max({select('skvaller_gossip_keys')})", "keys"),
        (f"max({select('skvaller_gossip_pairs')})", "pairs"),
    )
    yield lines(
        "Index lag",
        "How long a known update has been missing, on the slowest node.",
        "s",
        (f"max({select('skvaller_gossip_lag_seconds')})", "lag"),
        (f"max({select('skvaller_gossip_owners_behind')})", "members behind"),
    )
    yield lines(
        "Gossip traffic per node",
        "Average. A published message counts once.",
        "Bps",
        (f"avg(rate({select('skvaller_gossip_bytes_in_total')}[$__rate_interval]))", "in"),
        (f"avg(rate({select('skvaller_gossip_bytes_out_total')}[$__rate_interval]))", "out"),
    )
    yield lines(
        "Failures seen",
        "Summed over all nodes, so one failure is counted many times.",
        "ops",
        (rate("skvaller_gossip_suspicions_total"), "suspicions"),
        (rate("skvaller_gossip_refutations_total"), "refutations"),
        (rate("skvaller_gossip_downs_total"), "downs"),
    )
    repairs = ("duplicates", "gaps", "pulls", "syncs", "rebases", "audit_mismatches")
    yield lines(
        "Repair",
        "Duplicates are normal. Audit mismatches should be zero.",
        "ops",
        *((rate(f"skvaller_gossip_{name}_total"), name.replace("_", " ")) for name in repairs),
    )


def nodes() -> Iterator[TimeSeries]:
    """The agents as processes."""
    ours = "and on (instance) " + select("skvaller_build_info")
    memory, cpu = select("process_resident_memory_bytes"), select("process_cpu_seconds_total")
    yield lines(
        "Memory",
        "Per agent, with the approximate size of the index.",
        "bytes",
        (f"{memory} {ours}", "{{instance}}"),
        (f"max({select('skvaller_gossip_index_bytes')})", "largest index"),
    )
    yield lines("CPU", "Per agent, in cores.", "none", (f"rate({cpu}[$__rate_interval]) {ours}", "{{instance}}"))
    yield lines(
        "Event loop lag",
        "99th percentile. Every request is delayed by this much.",
        "s",
        (quantile(0.99, "skvaller_event_loop_lag_seconds", "instance"), "{{instance}}"),
    )
    yield lines(
        "In flight",
        "Uploads to peers, and shared downloads.",
        "none",
        (total(select("skvaller_uploads")), "uploads"),
        (total(select("skvaller_upload_slots")), "upload slots"),
        (total(select("skvaller_transfers")), "transfers"),
    )
    yield lines(
        "Store events",
        "Objects and tags added to and removed from the nodes' stores.",
        "ops",
        (rate("skvaller_store_events_total", "event"), "{{event}}"),
    )
    yield lines(
        "Refused requests",
        "Requests with a wrong address, host or MAC, or with no free upload slot.",
        "ops",
        (rate("skvaller_refused_requests_total", "face, reason"), "{{face}} {{reason}}"),
        (rate("skvaller_gossip_refused_connections_total"), "gossip connections"),
    )


def prefetching() -> Iterator[TimeSeries]:
    """What nodes fetch before a pod needs it."""
    yield lines(
        "Prefetched images",
        "Jobs by result, pauses for pods' pulls, and queued jobs.",
        "short",
        (total(f"increase({select('skvaller_prefetches_total')}[$__rate_interval])", "result"), "{{result}}"),
        (total(f"increase({select('skvaller_prefetch_pauses_total')}[$__rate_interval])"), "paused for pods"),
        (total(select("skvaller_prefetch_waiting")), "waiting"),
    )
    yield lines(
        "Prefetched bytes",
        "Completed images only.",
        "Bps",
        (rate("skvaller_prefetched_bytes_total"), "all nodes"),
    )
    yield lines(
        "Images fetched for rollouts",
        "Used by a pod (hit), not ready when the pod came (late), or never used (miss).",
        "short",
        (total(f"increase({select('skvaller_rollout_guesses_total')}[$__rate_interval])", "result"), "{{result}}"),
        stacked=True,
    )
    yield lines(
        "New containers whose image was on the node",
        "Whether the image was there before the pod, or pulled for it.",
        "short",
        (total(f"increase({select('skvaller_containers_total')}[$__rate_interval])", "image"), "{{image}}"),
        stacked=True,
    )


def pushed() -> Iterator[TimeSeries]:
    """Images that were pushed to the cluster."""
    yield lines(
        "Pushed images",
        "In the whole cluster, and those with too few copies.",
        "short",
        (f"max({select('skvaller_pushed_images')})", "images"),
        (f"max({select('skvaller_pushed_images_under_replicated')})", "too few copies"),
    )
    yield lines(
        "Disk space for pushed images",
        "On the fullest node, and the limit (push_bytes_max).",
        "bytes",
        (f"max({select('skvaller_pushed_bytes')})", "used"),
        (f"max({select('skvaller_pushed_bytes_max')})", "limit"),
    )
    yield lines(
        "Pushes",
        "Pushes, removals and refused requests.",
        "short",
        (total(f"increase({select('skvaller_pushes_total')}[$__rate_interval])", "result"), "{{result}}"),
    )
    yield lines(
        "Bytes pushed",
        "Only the layers that no node had.",
        "Bps",
        (rate("skvaller_push_received_bytes_total"), "all nodes"),
    )


def dashboard() -> str:
    """The dashboard, as JSON."""
    instances = QueryVariable("instance").label("Node").datasource(SOURCE).multi(True).include_all(True)
    instances = instances.query("label_values(skvaller_build_info, instance)").sort(VariableSort.ALPHABETICAL_ASC)
    board = (
        Dashboard("Skvaller")
        .uid("skvaller")
        .description("Where images come from, how fast, and the health of the agents.")
        .tags(["skvaller"])
        .refresh("30s")
        .time("now-1h", "now")
        .with_variable(DatasourceVariable("datasource").label("Prometheus").type("prometheus"))
        .with_variable(instances.all_value(".*").refresh(VariableRefresh.ON_TIME_RANGE_CHANGED))
    )
    # Links to a panel, and alerts made from one, go by its number.
    numbers = count(1)
    rows = {"Pulls": pulls, "Speed": speed, "Cluster": cluster, "Agents": nodes, "Prefetching": prefetching}
    rows["Pushed images"] = pushed
    for title, panels in rows.items():
        board = board.with_row(Row(title).id(next(numbers)))
        for panel in panels():
            board = board.with_panel(panel.id(next(numbers)))
    return str(JSONEncoder(sort_keys=True, indent=2).encode(board.build())) + "\n"


if __name__ == "__main__":
    FILE.write_text(dashboard())
