"""Pulls with the team's secret that may fail, and what they cost an agent."""

import asyncio
import re
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from tests.benchmark.figures import figure
from tests.integration.agents import Agent, all_agree, all_see_image
from tests.lab import Image, Node, PullError
from tests.lab.control_group import cpu_s
from tests.lab.hosted_registry import LOGIN

PULL_S_MAX = 3600


@dataclass(frozen=True)
class Pulled:
    """When a pull ended, by `time.monotonic`, and its error if it failed."""

    ended_at: float
    error: str = ""


async def pull(node: Node, name: str) -> Pulled:
    try:
        await node.pull(name, auth=LOGIN, timeout_s=PULL_S_MAX)
    except PullError as error:
        return Pulled(time.monotonic(), str(error))
    return Pulled(time.monotonic())


async def pull_all(node: Node, names: list[str]) -> list[Pulled]:
    return await asyncio.gather(*(pull(node, each) for each in names))


async def hold(agent: Agent, images: list[Image]) -> None:
    """Pull images, and wait until the cluster knows that."""
    await asyncio.gather(*(agent.node.pull(each.name, auth=LOGIN, timeout_s=PULL_S_MAX) for each in images))
    await all_see_image(agent.cluster, images[-1], agent.node.name)
    await all_agree(agent.cluster)


def errors(pulls: list[Pulled]) -> list[str]:
    """Each kind of error once, with its count."""
    kinds = Counter(re.sub(r"[0-9a-f]{64}|(?<=-)\d+", "*", each.error) for each in pulls if each.error)
    return [f"{count} pulls: {kind}" for kind, count in kinds.items()]


class Cost:
    """What an agent uses from now on. The memory is its highest since it started."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._before_s = cpu_s(agent.process.pid)

    def print(self, who: str) -> None:
        if self._agent.process.running:
            pid = self._agent.process.pid
            peak_kib = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])
            figure(f"{who}: CPU", cpu_s(pid) - self._before_s, "s")
            figure(f"{who}: highest memory", peak_kib / 1024, "MiB", 512)
