"""`skvaller simulate`: show how a cluster of a given size would behave.

This module has the flags, the progress display and the output. The simulation itself is in `gossip.planning`.
"""

import argparse
import json
import math
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, TextIO

from mirror.commands import Commands, complain
from mirror.commands.flags import duration
from mirror.core.error_text import describe_error
from mirror.core.options import read_duration
from mirror.core.paths import is_dir

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from gossip.planning import Run, Scenario

USAGE_ERROR: Final = 2
INTERRUPTED: Final = 130
PLOT_SUFFIX: Final = ".svg"
REDRAW_S: Final = 0.5
"""The interval between progress updates on a terminal."""
LOG_S: Final = 15.0
"""The interval between progress lines when standard error is not a terminal."""

DESCRIPTION = """\
Simulate a cluster with the agents' own gossip code. The report shows how long changes
take to reach all nodes, what gossip costs each node, and how soon failures are detected.
Above 1,000 nodes a reduced model runs, without pauses, stalls and partitions. The same
seed gives the same result. Ctrl-C stops early and prints the report so far."""

EXAMPLES = """\
examples:
  skvaller simulate --nodes 300 --zones 3
      the cost of idle gossip and of a rollout, and how soon a change reaches all nodes
  skvaller simulate --nodes 500 --crash 20:1 --power-loss 40:5 --partition 60:60:0.5 --plot plot.svg
      how soon a crash, a power loss on five nodes and a partition are detected and healed
  skvaller simulate --nodes 200 --rollout-adds-per-s 0 --stalls-per-hour 6 --duration 600
      how often nodes that stall are wrongly declared down
"""


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    parser = commands.add_parser(
        "simulate",
        help="simulate the speed, cost and failures of a cluster of any size",
        description=DESCRIPTION,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    _add_cluster(parser)
    _add_events(parser)
    parser.add_argument(
        "--duration", type=duration, metavar="S", help="such as 90 or 5m [default: until 20 s after the last event]"
    )
    parser.add_argument("--seed", type=int, default=1, help="the random seed [default: %(default)s]")
    parser.add_argument("--json", action="store_true", help="print the report as JSON, with a value for each second")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="also write a chart as an SVG file")
    parser.set_defaults(run=_run)


def _add_cluster(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("the cluster")
    group.add_argument("--nodes", type=int, default=100, help="2 to 10,000 [default: %(default)s]")
    group.add_argument("--zones", type=int, default=1, help="equal blocks of nodes [default: %(default)s]")
    group.add_argument("--digests", type=int, default=20, help="digests on each node [default: %(default)s]")
    group.add_argument("--loss", type=float, default=0.0, metavar="P", help="fraction of messages lost [default: 0]")
    group.add_argument(
        "--latency-ms",
        type=_milliseconds,
        default="0.3-1.5",
        metavar="FROM-TO",
        help="message latency within a zone [default: %(default)s]",
    )
    group.add_argument(
        "--zone-latency-ms",
        type=_milliseconds,
        default="0.5-3",
        metavar="FROM-TO",
        help="message latency between zones [default: %(default)s]",
    )


def _add_events(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("what happens", "Times count from the beginning, in seconds or like 5m.")
    group.add_argument(
        "--adds-per-s", type=float, default=1.0, metavar="R", help="digests added per second [default: %(default)s]"
    )
    group.add_argument(
        "--rollout",
        type=_numbers(2),
        default="10:5",
        metavar="AT:FOR",
        help="when a rollout starts, and for how long [default: %(default)s]",
    )
    group.add_argument(
        "--rollout-adds-per-s",
        type=float,
        metavar="R",
        help="digests added per second in a rollout, by all nodes; 0 disables it [default: 0.4 per node]",
    )
    for flag, parts, metavar, text in (
        ("--crash", 2, "AT:NODES", "crash NODES nodes, which closes their connections; repeatable"),
        ("--power-loss", 2, "AT:NODES", "silence NODES nodes permanently; repeatable"),
        ("--pause", 3, "AT:FOR:NODES", "pause NODES nodes for FOR seconds; repeatable"),
        (
            "--partition",
            3,
            "AT:FOR:SHARE",
            "cut off SHARE of the nodes (0 to 1) for FOR seconds; repeatable",
        ),
    ):
        group.add_argument(flag, type=_numbers(parts), action="append", default=[], metavar=metavar, help=text)
    group.add_argument(
        "--stalls-per-hour",
        type=float,
        default=0.0,
        metavar="R",
        help="how often each node stalls, usually for less than 0.3 s [default: 0]",
    )


def _run(options: argparse.Namespace) -> int:
    from gossip.errors import ConfigError
    from gossip.planning import begin, to_svg, to_text

    plot: Path | None = options.plot
    if plot is not None and (plot.suffix != PLOT_SUFFIX or not is_dir(plot.parent)):
        complain(f"--plot: {plot} must be an {PLOT_SUFFIX} file in a directory that exists")
        return USAGE_ERROR
    try:
        scenario = _scenario(options)
    except ConfigError as error:
        complain(error)
        return USAGE_ERROR
    run = begin(scenario)
    code = 0
    try:
        _simulate(run, scenario)
    except KeyboardInterrupt:
        print("\nstopped early: the report covers the time simulated so far", file=sys.stderr)
        code = INTERRUPTED
    report = run.report()
    print(json.dumps(report.as_dict(), indent=2) if options.json else to_text(report), end="\n" if options.json else "")
    if plot is not None:
        try:
            plot.write_text(to_svg(report))
        except OSError as error:
            complain(f"--plot: {describe_error(error)}")
            return 1
    return code


def _scenario(options: argparse.Namespace) -> Scenario:
    from gossip.planning import Death, Partition, Pause, Scenario

    crashes = [Death(at_s, _whole(nodes)) for at_s, nodes in options.crash]
    losses = [Death(at_s, _whole(nodes), silently=True) for at_s, nodes in options.power_loss]
    return Scenario(
        nodes=options.nodes,
        zones=options.zones,
        digests=options.digests,
        adds_per_s=options.adds_per_s,
        rollout_at_s=options.rollout[0],
        rollout_for_s=options.rollout[1],
        rollout_adds_per_s=options.rollout_adds_per_s,
        loss=options.loss,
        latency_s=options.latency_ms,
        latency_between_s=options.zone_latency_ms,
        deaths=(*crashes, *losses),
        pauses=tuple(Pause(at_s, _whole(nodes), for_s) for at_s, for_s, nodes in options.pause),
        partitions=tuple(Partition(*numbers) for numbers in options.partition),
        stalls_per_hour=options.stalls_per_hour,
        duration_s=options.duration,
        seed=options.seed,
    )


def _whole(nodes: float) -> int:
    from gossip.errors import ConfigError

    if not nodes.is_integer():
        raise ConfigError("a number of nodes", f"{nodes:g}", "a whole number")
    return int(nodes)


def _simulate(run: Run, scenario: Scenario) -> None:
    from gossip.planning.estimate import estimate

    work = estimate(scenario)
    progress = _Progress(sys.stderr, sum(work))
    for elapsed_s in run.steps():
        progress.show(f"{elapsed_s:.0f} of {scenario.end_s:g} s", sum(work[: 1 + int(elapsed_s)]))
    progress.close()


class _Progress:
    """Shows the progress and the remaining time. A terminal gets one changing line, and a file gets occasional lines.

    `total` is the estimated run time in seconds, based on timings from another machine. Later estimates use the speed
    that is measured during this run.
    """

    def __init__(self, stream: TextIO, total: float) -> None:
        self._stream = stream
        self._total = total
        self._began_at = time.monotonic()
        self._live = stream.isatty()
        self._next_at = self._began_at + (REDRAW_S if self._live else LOG_S)
        print(f"this may take {_duration(total)}", file=stream, flush=True)

    def show(self, what: str, done: float) -> None:
        """Update the display, unless the last update was too recent.

        `what` describes the simulated time so far. `done` is the finished work, in the same unit as `total`.
        """
        now = time.monotonic()
        if now < self._next_at:
            return
        self._next_at = now + (REDRAW_S if self._live else LOG_S)
        left_s = (now - self._began_at) * (self._total / done - 1)
        line = f"simulated {what}, {_duration(max(0.0, left_s))} left"
        print(f"\r{line:<60}" if self._live else line, end="" if self._live else "\n", file=self._stream, flush=True)

    def close(self) -> None:
        """Clear the progress line."""
        if self._live:
            print(f"\r{'':<60}\r", end="", file=self._stream, flush=True)


def _duration(seconds: float) -> str:
    return f"about {seconds:.0f} s" if seconds < 90 else f"about {seconds / 60:.0f} min"


def _numbers(count: int) -> Callable[[str], Sequence[float]]:
    """Return a parser for `count` non-negative numbers separated by colons, as in `AT:FOR:NODES`."""

    def read(text: str) -> Sequence[float]:
        try:
            numbers = [read_duration(part) for part in text.split(":")]
        except ValueError:
            numbers = []
        if len(numbers) != count or not all(0 <= number < math.inf for number in numbers):
            raise argparse.ArgumentTypeError(f"{text!r} must be {count} numbers with a colon between them")
        return numbers

    return read


def _milliseconds(text: str) -> tuple[float, float]:
    low, _, high = text.partition("-")
    try:
        return read_duration(low, "ms") / 1000, read_duration(high or low, "ms") / 1000
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} must be two numbers of milliseconds, as 0.3-1.5") from None
