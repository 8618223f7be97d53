"""The manual's update from the last release and its rollback, on machines with systemd."""

import asyncio
import shutil
from contextlib import AsyncExitStack

import pytest

from tests.integration.install.docker_hosts import join, two_hosts
from tests.integration.install.machines import MEGABYTE, SKVALLER, start_containerd, works
from tests.integration.ordinary import LAST_RELEASE, code_of
from tests.lab.booted import Booted, booted
from tests.lab.docker import CLASSIC, CONTAINERD_STORE
from tests.lab.private_outage import hold_private, only_the_password_works_in_an_outage
from tests.lab.registry import Login
from tests.lab.steady_pulls import steady_pulls
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(1500)]

CERTIFICATES = "grep -rls 'BEGIN CERTIFICATE' /etc/containerd /var/lib/skvaller || true"

RELEASED = """import sys
sys.path.insert(0, "/opt/released")
"""


def put_program(machine: Booted, *, is_released: bool) -> None:
    """Replace the program, as pip does."""
    first = RELEASED if is_released else ""
    machine.path(SKVALLER).write_text(f"#!/opt/skvaller/bin/python\n{first}from mirror.cli import main\nmain()\n")


async def put_release(machine: Booted) -> None:
    released = await asyncio.to_thread(code_of, LAST_RELEASE)
    for package in ("gossip", "mirror"):
        shutil.copytree(released / package, machine.path(f"/opt/released/{package}"))
    put_program(machine, is_released=True)


@pytest.mark.parametrize("engine", [CLASSIC, CONTAINERD_STORE], ids=["classic", "containerd"])
async def test_docker_has_outage_cover_after_an_update_and_after_a_rollback(lab, engine):
    async with two_hosts(lab, engine) as (hub, first, second):
        for machine in first, second:
            await put_release(machine)
        await first.run(f"{SKVALLER} install --reload-docker", 300)
        await join(second, first, "--reload-docker")
        await first.run("docker pull app:v1")

        for is_released in False, True:
            for machine in first, second:
                put_program(machine, is_released=is_released)
                await machine.run(f"{SKVALLER} install --reload-docker", 300)
            if not is_released:
                assert engine is not CLASSIC or "127.0.0.1:996" in await second.run("docker info")
                await until(lambda: works(second, "skvaller images --at-risk app:v1"))
            with hub.refusing(503, {}):
                await until(lambda: works(second, "docker pull app:v1"))
            await second.run("docker rmi app:v1")


async def test_no_pull_fails_in_an_update_and_a_rollback_and_uninstalling_leaves_no_certificate(lab):
    public = await lab.add_registry()
    private = await lab.add_registry("private.test", Login("me", "secret"))
    nodes = await lab.add_machines(2)
    async with AsyncExitStack() as stack:
        first, second = machines = [await stack.enter_async_context(booted(node)) for node in nodes]
        for machine in machines:
            await put_release(machine)
            for registry in (public, private):
                await start_containerd(machine, registry)
        await first.run(f"{SKVALLER} install --restart-containerd")
        await join(second, first, "--restart-containerd")
        held = await hold_private(nodes[0], private, 3)

        for number, is_released in enumerate((False, True, False)):
            async with steady_pulls(nodes, public, private):
                for machine in machines:
                    put_program(machine, is_released=is_released)
                    assert "A test pull went through the mirror" in await machine.run(f"{SKVALLER} install", 300)
                    assert "hosts.toml" in await machine.run(CERTIFICATES)
            image = await public.publish(f"lib/app:v{number}", [MEGABYTE])
            await asyncio.gather(*(node.pull(image.name) for node in nodes))
            assert sum(map(public.bytes_sent, image.layers())) == image.size()
            await only_the_password_works_in_an_outage(nodes[1], private, held[number])

        for machine in machines:
            await machine.run("skvaller uninstall")
            assert await machine.run(CERTIFICATES) == ""
