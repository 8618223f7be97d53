"""Runs the commands of "See it work on two nodes" on two Docker hosts.

`python -m tests.integration.install.two_nodes` writes their output into the page.
"""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from functools import partial

from tests.integration.agents import CLIENT_PORT, READY_TIMEOUT_S
from tests.integration.install.docker_hosts import join, two_hosts
from tests.integration.install.machines import MEGABYTE, SKVALLER, works
from tests.lab import Image, Lab
from tests.lab.booted import Booted
from tests.lab.docker import CONTAINERD_STORE
from tests.manual_pages.paths import DOCS
from tests.waiting import until

PAGE = DOCS / "getting-started" / "two-nodes.md"
STEP = re.compile(r"^root@(\w+)# (.+)\n((?:(?!root@|```).*\n)*)", re.MULTILINE)
"""A prompt with its machine and command, and the output below it."""


@dataclass
class Session:
    """What each command printed, and how often the registry sent the image's layers."""

    outputs: list[str]
    copies: float


async def follow_page(lab: Lab) -> Session:
    """Install Skvaller on two machines, and run each command of the page on the machine that its prompt names."""
    async with two_hosts(lab, CONTAINERD_STORE) as (hub, first, second):
        image = await hub.publish("library/nginx:1.27", [20 * MEGABYTE, 8 * MEGABYTE])
        await first.run(f"{SKVALLER} install --restart-containerd --reload-docker")
        await join(second, first, "--restart-containerd --reload-docker")
        machines = {machine.node.name: machine for machine in (first, second)}
        outputs = []
        for name, command, _ in STEP.findall(PAGE.read_text()):
            outputs.append(await machines[name].run(command))
            if command.startswith("docker pull"):
                await _wait_for_gossip(second, image, holder=name)
        return Session(outputs, sum(map(hub.bytes_sent, image.layers())) / image.size())


async def _wait_for_gossip(machine: Booted, image: Image, holder: str) -> None:
    """Wait until the machine knows that the holder has the image. A person does not type fast enough to need this."""
    for what in (*image.objects(), image.name):
        find = f"curl --silent 'http://127.0.0.1:{CLIENT_PORT}/-/api/find?what={what}' | grep '\"{holder}\"'"
        await until(partial(works, machine, find), READY_TIMEOUT_S)


async def write_page() -> None:
    """Replace the output on the page with that of a new run."""
    async with Lab.open() as lab:
        outputs = iter((await follow_page(lab)).outputs)
    text = STEP.sub(lambda step: f"root@{step[1]}# {step[2]}\n{next(outputs).rstrip()}\n", PAGE.read_text())
    PAGE.write_text(re.sub(r"(?m) +$", "", text))


if __name__ == "__main__":
    asyncio.run(write_page())
