"""Runs the commands of "See one machine pull from another" on two Docker hosts, and then the examples of other pages.

`python -m tests.integration.install.two_nodes` writes their output into the pages.
"""

import asyncio
import re
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.integration.agents import CLIENT_PORT, READY_TIMEOUT_S
from tests.integration.install.docker_hosts import join, two_hosts
from tests.integration.install.machines import MEGABYTE, SKVALLER, start_containerd, works
from tests.lab import Image, Lab, Login
from tests.lab.booted import Booted
from tests.lab.docker import CONTAINERD_STORE
from tests.manual_pages.paths import DOCS
from tests.waiting import until

STEP = re.compile(r"^root@(\w+)# (.+)\n((?:(?!root@|```).*\n)*)", re.MULTILINE)
"""A prompt with its machine and command, and the output below it."""


@dataclass
class Session:
    """What the commands of each page printed, and how often the registry sent the first image's layers."""

    outputs: dict[Path, list[str]]
    copies: float


async def follow_pages(lab: Lab) -> Session:
    """Install Skvaller on two machines, prepare what each page describes, and run its commands."""
    async with two_hosts(lab, CONTAINERD_STORE) as (hub, first, second):
        corp = await lab.add_registry("registry.corp", Login("user", "password"))
        nginx = await hub.publish("library/nginx:1.27", [20 * MEGABYTE, 8 * MEGABYTE])
        redis, private = await hub.publish("library/redis:7", [12 * MEGABYTE]), await corp.publish("team/app:1")
        machines, outputs = {machine.node.name: machine for machine in (first, second)}, {}

        async def follow(page: str) -> None:
            printed = outputs[DOCS / page] = []
            for name, command, _ in STEP.findall((DOCS / page).read_text()):
                printed.append(await machines[name].run(f"DIGEST={private.root.digest}; {command} || true"))
                if command.startswith("docker pull --quiet nginx"):
                    await _wait_for_gossip(second, nginx, holder=name)

        for machine in machines.values():
            await start_containerd(machine, corp)
            # The agent uses a server only if both runtimes list it.
            await machine.run(
                f"mkdir -p /etc/docker/certs.d && cp -r /etc/containerd/certs.d/{corp.name} /etc/docker/certs.d"
            )
        await first.run(f"{SKVALLER} install --restart-containerd --reload-docker")
        await join(second, first, "--restart-containerd --reload-docker")
        await follow("getting-started/machines.md")
        await follow("troubleshooting.md")

        for machine in machines.values():
            await machine.run(f"{SKVALLER} install --push --reload-docker")
        await first.run("docker pull redis:7 && docker pull app:v1 && docker tag app:v1 app:dev")
        await first.run(f"ctr images pull --hosts-dir /etc/containerd/certs.d --user user:password {private.name}")
        for image in (redis, private):
            await _wait_for_gossip(second, image, holder="n1")
        await follow("concepts/security.md")

        with hub.refusing(503, {}):
            await follow("guides/outages.md")
        await follow("guides/push.md")
        return Session(outputs, sum(map(hub.bytes_sent, nginx.layers())) / nginx.size())


async def _wait_for_gossip(machine: Booted, image: Image, holder: str) -> None:
    """Wait until the machine knows that the holder has the image. A person does not type fast enough to need this."""
    for what in (*image.objects(), image.name):
        find = f"curl --silent 'http://127.0.0.1:{CLIENT_PORT}/-/api/find?what={what}' | grep '\"{holder}\"'"
        await until(partial(works, machine, find), READY_TIMEOUT_S)


def write_page(page: Path, outputs: list[str]) -> None:
    """Replace the output below each command of a page."""
    remaining = iter(outputs)
    text = STEP.sub(lambda step: f"root@{step[1]}# {step[2]}\n{next(remaining).rstrip()}\n", page.read_text())
    page.write_text(re.sub(r"(?m) +$", "", text))


async def main() -> None:
    """Replace the output on the pages with that of a new run."""
    async with Lab.open() as lab:
        for page, outputs in (await follow_pages(lab)).outputs.items():
            write_page(page, outputs)


if __name__ == "__main__":
    asyncio.run(main())
