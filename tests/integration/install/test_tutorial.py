"""The tutorial for plain machines and its recipes work as written, on two booted machines with Docker."""

import asyncio
import json
import re
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING

import pytest

from tests.integration.install.machines import MEGABYTE, refused, works
from tests.lab.booted import ROOT
from tests.lab.docker import CLASSIC, CONTAINERD_STORE, docker_host, docker_hub
from tests.lab.registry import Login
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab
    from tests.lab.booted import Booted

pytestmark = pytest.mark.timeout(600)

TUTORIAL = "getting-started/machines.md"
SECOND_NETWORK = """set -e; ip link add nat up type veth peer name nat2; ip link set nat2 up
    ip address add 10.0.2.15/24 dev nat; ip route replace default via 10.0.2.2"""
"""As with Vagrant, the default route does not lead to the other machines."""


def block(page: str, containing: str) -> str:
    """The first code block of a page of the manual that contains this text."""
    blocks = (ROOT / "docs" / page).read_text().split("```")[1::2]
    return next(each for each in blocks if containing in each).partition("\n")[2].strip()


async def pull_at_boot(machine: Booted, image: str) -> None:
    """Start the runtime, the agent and a unit that pulls in one transaction, as systemd does at boot."""
    unit = f"[Service]\nType=oneshot\nExecStart=docker pull {image}\n{block(TUTORIAL, '[Unit]')}\n"
    machine.path("/etc/systemd/system/app.service").write_text(unit)
    services = "app.service docker.service skvaller.service"
    machine.path("/etc/systemd/system/all.target").write_text(f"[Unit]\nRequires={services}\nAfter={services}\n")
    await machine.run("systemctl daemon-reload && systemctl stop skvaller-hosts skvaller")
    await machine.run("systemctl stop docker docker.socket containerd")
    await machine.run("systemctl start all.target || { journalctl --no-pager -n 60 -u app -u skvaller; false; }")
    await machine.run(f"docker image inspect {image}")


def test_the_tutorial_asks_uv_for_the_python_that_the_project_needs() -> None:
    version = (ROOT / ".python-version").read_text().strip()
    assert f"--python {version} " in block(TUTORIAL, "uv venv")


async def test_a_private_image_costs_one_copy_and_a_unit_pulls_at_boot_during_an_outage(lab: Lab) -> None:
    hub = await lab.add_registry("docker.io", Login("me", "secret", token_server=f"https://{lab.gateway}"))
    async with AsyncExitStack() as stack:
        certificate = await stack.enter_async_context(docker_hub(lab, hub))
        nodes, template = await lab.add_machines(2), json.loads(block(TUTORIAL, "registry-mirrors"))
        first = await stack.enter_async_context(docker_host(nodes[0], CONTAINERD_STORE, {}, certificate))
        second = await stack.enter_async_context(docker_host(nodes[1], CLASSIC, template, certificate))
        await first.run(SECOND_NETWORK)

        # The machines have the package already, so the line with pip is left out.
        said = await first.run(block(TUTORIAL, "skvaller install").splitlines()[-1])
        [change_address] = re.findall(r"`(skvaller install --address) ADDRESS`", said)
        await first.run(f"{change_address} {first.node.address}")
        second.path("/root/secret").write_bytes(first.path("/etc/skvaller/secret").read_bytes())
        said = await second.run("cd /root && " + block(TUTORIAL, "--seeds").replace("10.9.0.11", first.node.address))
        assert "The agent knows 1 other node" in said
        assert "--address" not in said
        assert "unchanged: /etc/docker/daemon.json" in said

        # One machine follows the guide. The other passes Docker's own file, and runs the commands that are printed.
        for machine in (first, second):
            await machine.run("rm -rf /root/.docker && echo secret | docker login --username me --password-stdin")
        said = await refused(first, "skvaller install --registry-auth-file /root/.docker/config.json")
        assert "registry_auth_file" not in first.path("/etc/skvaller/skvaller.toml").read_text()
        await first.run(" && ".join(re.findall(r"(?m)^  (.*)", said)))
        assert await first.run("stat --format=%a /etc/skvaller/config.json") == "600\n"
        await second.run("set -e; cd /root/.docker; " + block("guides/private-images.md", "--registry-auth-file"))
        await until(partial(works, first, f"skvaller members | grep '^{second.node.name} *alive'"))

        image = await hub.publish("team/app:v1", [20 * MEGABYTE])
        await asyncio.gather(*(machine.run("docker pull team/app:v1") for machine in (first, second)))
        logs = [await machine.run("journalctl --no-pager -o cat -n 20 -u skvaller") for machine in (first, second)]
        assert image.size() <= sum(map(hub.bytes_sent, image.layers())) < 1.05 * image.size(), "\n".join(logs)
        assert "cannot log in" not in "".join(logs)

        await hub.publish("team/app:v2", [MEGABYTE])
        await second.run("docker pull team/app:v2")
        await hub.stop()
        await pull_at_boot(first, "team/app:v2")
