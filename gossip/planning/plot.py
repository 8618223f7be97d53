"""Renders a report as an SVG image with three charts on one time axis.

The SVG is generated directly, because a plotting library would be larger than all other dependencies together.
"""

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from xml.sax.saxutils import escape

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from gossip.planning.report import Report

WIDTH: Final = 860
LEFT: Final = 90
RIGHT: Final = 30
TOP: Final = 60
CHART_HEIGHT: Final = 150
GAP: Final = 60
TICKS: Final = 4
COLOURS: Final = ("#0b62a4", "#c4501b", "#3b7d23")


@dataclass(frozen=True, slots=True)
class _Chart:
    """One chart. `values` has a value for each second, or None for a second without one.

    If `decades` is true, the scale is logarithmic and starts at 1. Otherwise it is linear.
    """

    title: str
    values: Sequence[float | None]
    decades: bool = False

    @property
    def most(self) -> float:
        """The value at the top of the chart."""
        highest = max((value for value in self.values if value is not None), default=0.0)
        return 10.0**TICKS * max(1.0, _round_up(highest / 10**TICKS)) if self.decades else _round_up(highest)

    def height(self, value: float) -> float:
        """Return the height of a value in the chart, from 0 to 1."""
        if self.decades:
            return math.log10(max(1.0, value)) / math.log10(self.most)
        return value / self.most

    def grid(self) -> list[float]:
        """Return the values that get a grid line."""
        if self.decades:
            return [10.0**power for power in range(math.floor(math.log10(self.most)) + 1)]
        return [self.most * tick / TICKS for tick in range(TICKS + 1)]


def to_svg(report: Report) -> str:
    """Return the report's charts as an SVG document."""
    seconds = report.timeline
    charts = (
        _Chart(
            "Propagation delay, 99th percentile (ms), by the time of the change",
            [None if at.p99_s is None else at.p99_s * 1000 for at in seconds],
            decades=True,
        ),
        _Chart("Gossip traffic per node (KB/s)", [at.bytes_in / 1000 for at in seconds]),
        _Chart("Pairs of running nodes in which one is hidden from the other", [at.hidden_pairs for at in seconds]),
    )
    height = TOP + len(charts) * (CHART_HEIGHT + GAP)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif"',
        f' font-size="12" fill="#222"><rect width="{WIDTH}" height="{height}" fill="#fff"/>',
        f'<text x="{LEFT}" y="24" font-size="15">{escape(_title(report))}</text>',
    ]
    length_s = max(1, len(seconds))
    for number, chart in enumerate(charts):
        top = TOP + number * (CHART_HEIGHT + GAP)
        lines.extend(_marks(report, top, length_s, named=number == 0))
        lines.extend(_draw(chart, top, length_s, COLOURS[number]))
    lines.append(f'<text x="{WIDTH // 2}" y="{height - 8}" text-anchor="middle">simulated time (s)</text></svg>')
    return "\n".join(lines) + "\n"


def _title(report: Report) -> str:
    scenario = report.scenario
    return f"{scenario.nodes} nodes, {scenario.digests} digests each, {report.model} model, seed {scenario.seed}"


def _draw(chart: _Chart, top: int, length_s: int, colour: str) -> Iterator[str]:
    bottom = top + CHART_HEIGHT
    yield f'<text x="{LEFT}" y="{top - 8}">{escape(chart.title)}</text>'
    for value in chart.grid():
        y = bottom - CHART_HEIGHT * chart.height(value)
        yield f'<path d="M{LEFT} {y:.1f}H{WIDTH - RIGHT}" stroke="#ddd"/>'
        yield f'<text x="{LEFT - 8}" y="{y + 4:.1f}" text-anchor="end">{value:,.10g}</text>'
    for tick in range(TICKS + 1):
        at_s = length_s * tick / TICKS
        yield f'<text x="{_x(at_s, length_s):.1f}" y="{bottom + 18}" text-anchor="middle">{at_s:,.10g}</text>'
    path: list[str] = []
    pen_down = False
    for second, point in enumerate(chart.values):
        if point is not None:
            y = bottom - CHART_HEIGHT * chart.height(point)
            path.append(f"{'L' if pen_down else 'M'}{_x(second + 0.5, length_s):.1f} {y:.1f}")
            yield f'<circle cx="{_x(second + 0.5, length_s):.1f}" cy="{y:.1f}" r="1.5" fill="{colour}"/>'
        pen_down = point is not None
    yield f'<path d="{"".join(path)}" fill="none" stroke="{colour}" stroke-width="1.5"/>'


def _marks(report: Report, top: int, length_s: int, *, named: bool) -> Iterator[str]:
    """Draw a grey band for each event with a duration, and a line for each other event. `named` adds labels."""
    scenario = report.scenario
    spans = [("partition", event.at_s, event.for_s) for event in scenario.partitions]
    spans.extend(("pause", event.at_s, event.for_s) for event in scenario.pauses)
    spans.extend(("power loss" if event.silently else "crash", event.at_s, 0.0) for event in scenario.deaths)
    if scenario.rollout_rate:
        spans.append(("roll-out", scenario.rollout_at_s, scenario.rollout_for_s))
    for name, at_s, for_s in spans:
        if at_s >= length_s:
            continue
        left = _x(at_s, length_s)
        right = _x(min(at_s + for_s, length_s), length_s)
        yield (
            f'<rect x="{left:.1f}" y="{top}" width="{max(1.0, right - left):.1f}" height="{CHART_HEIGHT}" '
            f'fill="#999" fill-opacity="{0.2 if for_s else 1}"/>'
        )
        if named:
            yield f'<text x="{left + 3:.1f}" y="{top + 12}" font-size="10" fill="#666">{name}</text>'


def _x(at_s: float, length_s: int) -> float:
    return LEFT + (WIDTH - LEFT - RIGHT) * at_s / length_s


def _round_up(value: float) -> float:
    """Round up to the next of 1, 2, 5, 10, 20, 50 and so on."""
    unit = 1.0
    while True:
        for step in (1, 2, 5):
            if value <= step * unit:
                return step * unit
        unit *= 10
