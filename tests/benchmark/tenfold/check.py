"""A node runs `skvaller images --at-risk` for `--size` named images that another node has, while it pulls new images.

The pulls follow each other, first without the command and then during it. The slowest one during the command may take
1.25 times as long as the slowest one before, plus `SLACK_S`.
"""

import asyncio
import json
import time
from itertools import count
from statistics import median

from tests.benchmark.figures import figure
from tests.benchmark.idle import share_of_core
from tests.benchmark.listed_images import ARCHIVE_IMAGES, write_archive
from tests.benchmark.tenfold.images import publish
from tests.benchmark.tenfold.pulls import Cost
from tests.integration.agents import all_agree
from tests.integration.ordinary import OrdinaryCluster
from tests.lab.hosted_registry import LOGIN
from tests.lab.process import CommandError

NODES = 2
SIZE = 2500
VERSIONS = 5
PULLS_BEFORE = 15
SLACK_S = 0.5
BUSY_SHARE = 0.05


async def play(cluster: OrdinaryCluster, size: int) -> list[str]:
    holder, agent = cluster.agents
    registry = cluster.registry
    names = [f"{registry.name}/team/old-{number // VERSIONS}:v{number % VERSIONS}" for number in range(size)]
    archive = cluster.lab.directory / "images.tar"
    for start in range(0, size, ARCHIVE_IMAGES):
        write_archive(archive, names[start : start + ARCHIVE_IMAGES])
        await holder.node.ctr("images", "import", "--no-unpack", str(archive))
    await all_agree(cluster.agents)
    while await share_of_core(holder.process.pid, 2) > BUSY_SHARE:
        pass
    numbers = count()

    async def pull() -> float:
        image = publish(registry, f"new-{next(numbers)}", [100_000, 20_000])
        return await agent.node.pull(image.name, auth=LOGIN)

    async def check() -> dict:
        try:
            return json.loads(await agent.command("images", "--at-risk", "--json", *names))
        except CommandError as error:  # images are at risk, because only one node has them
            return json.JSONDecoder().raw_decode(str(error).partition("\n")[2])[0]

    await pull()
    before = [await pull() for _ in range(PULLS_BEFORE)]
    cost = Cost(agent)
    began = time.monotonic()
    checking = asyncio.create_task(check())
    during = []
    while not checking.done():
        during.append(await pull())
    report = await checking
    figure(f"the command, beside {len(during)} pulls", time.monotonic() - began, "s")
    cost.print("the agent")
    limit_s = 1.25 * max(before) + SLACK_S
    figure("the median pull before the command", median(before), "s")
    figure("the median pull during it", median(during), "s")
    figure("the slowest pull before the command", max(before), "s")
    figure("the slowest pull during it", max(during), "s", round(limit_s, 2))
    faults = [f"{report['unchecked']} images were not checked"] if report["unchecked"] else []
    return faults + (["the command delayed a pull"] if max(during) > limit_s else [])
