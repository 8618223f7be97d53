"""Outages: how long a new node needs for ten images that another node holds, compared with the last release.

    python -m tests.benchmark.outages [--limit SECONDS] [OUTAGE ...]

One node of each version pulls the images one at a time, and retries with the kubelet's backoff. The images are tiny, so
the figures are the agents' waits. Each outage has its own registry name. All run at the same time, a few seconds apart,
and share their images' layers. Needs root and the lab's tools.
"""

import argparse
import asyncio
import time

from tests.integration.ordinary import CHECKOUT, LAST_RELEASE
from tests.integration.outage.stories import Story, stories_in
from tests.lab import Lab, Node
from tests.support.troubles import OUTAGES

IMAGES, APART_S = 10, 3


async def measure(story: Story, node: Node, limit_s: float) -> str:
    begun_at = time.monotonic()
    arrived = await story.start_pods(node, limit_s)
    return f"{time.monotonic() - begun_at:.0f} s" if arrived == story.held else f"{len(arrived)} in {limit_s:g} s"


async def main(names: list[str], limit_s: float) -> None:
    troubles = [OUTAGES[name] for name in names]
    async with Lab.open() as lab, stories_in(lab, troubles, IMAGES, [CHECKOUT, LAST_RELEASE]) as (stories, nodes):

        async def row(number: int, story: Story) -> str:
            await asyncio.sleep(number * APART_S)
            await story.begin()
            today, released = await asyncio.gather(*(measure(story, node, limit_s) for node in nodes))
            return f"{names[number]:18}{today:14}{released}"

        rows = await asyncio.gather(*(row(*each) for each in enumerate(stories)))
        print(f"{'outage':18}{'checkout':14}last release", *rows, sep="\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("outages", nargs="*", metavar="OUTAGE", help=f"of: {', '.join(OUTAGES)}")
    parser.add_argument("--limit", type=float, default=360, help="the seconds after which a node gives up")
    arguments = parser.parse_args()
    asyncio.run(main(arguments.outages or list(OUTAGES), arguments.limit))
