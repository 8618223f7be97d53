"""Runs a storm, as described in `tests.storm`. Exits with 1 if the mirror failed a pull or served wrong bytes."""

import argparse
import asyncio
import sys
import time
from itertools import count

from tests.lab.fetch_containerd import DEFAULT, NAMES, fetch, use
from tests.storm.faults import possible
from tests.storm.rounds import play
from tests.storm.scene import opened
from tests.storm.tally import Tally

CAME = "in pieces from byte"


async def storm(
    seconds: float, seed: str, nodes: int, first: int, only: list[str], *, pieces: bool, ranges: bool
) -> Tally:
    """Play rounds until `seconds` have passed."""
    tally = Tally(seed)
    async with opened(nodes, pieces=pieces, ranges=ranges) as scene:
        until = time.monotonic() + seconds
        for number in count(first):
            if time.monotonic() > until:
                break
            outcome = await play(scene, f"{seed}/{number}", only)
            tally.add(number, outcome)
            print(f"{number:4} {outcome}", flush=True)
        if pieces:
            print(f"layers that came in pieces: {sum(agent.process.log().count(CAME) for agent in scene.agents)}")
        if ranges:
            served = [each for each in scene.registry.exchanges if each.client.startswith("skvaller")]
            print(f"ranges that the registry sent to agents: {sum(each.status == 206 for each in served)}")
    return tally


def main() -> None:
    """Parse the options, run the storm and print the results."""
    parser = argparse.ArgumentParser(prog="python -m tests.storm", description=__doc__)
    parser.add_argument("--seconds", type=float, default=600, help="start new rounds for this long (%(default)s)")
    parser.add_argument("--seed", default=str(time.time_ns()), help="repeats a storm; by default it is a new one")
    parser.add_argument(
        "--nodes", type=int, default=4, help="nodes with an agent, in addition to the control node (%(default)s)"
    )
    parser.add_argument("--first", type=int, default=0, metavar="ROUND", help="begin with this round (%(default)s)")
    parser.add_argument("--fault", action="append", choices=possible(), help="only this one; may be repeated")
    parser.add_argument("--pieces", action="store_true", help="large layers, which nodes exchange in pieces")
    parser.add_argument("--ranges", action="store_true", help="large layers, downloaded over several connections")
    parser.add_argument("--containerd", choices=NAMES, help=f"by default a recent one on PATH, or else {DEFAULT}")
    options = parser.parse_args()
    if options.containerd:
        use(fetch(options.containerd))
    tally = asyncio.run(
        storm(
            options.seconds,
            options.seed,
            options.nodes,
            options.first,
            options.fault or possible(),
            pieces=options.pieces,
            ranges=options.ranges,
        )
    )
    print(tally)
    sys.exit(bool(tally.failures))


if __name__ == "__main__":
    main()
