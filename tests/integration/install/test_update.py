"""The manual's update from the last release and its rollback, on machines with systemd."""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

import pytest

from tests.integration.install.docker_hosts import join, two_hosts
from tests.integration.install.machines import MEGABYTE, SKVALLER, refused, start_containerd, works
from tests.integration.ordinary import LAST_RELEASE, code_of
from tests.lab.booted import Booted, booted
from tests.lab.docker import CLASSIC, CONTAINERD_STORE
from tests.lab.registry import Login
from tests.lab.steady_pulls import steady_pulls
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(1500)]

CERTIFICATES = "grep -rls 'BEGIN CERTIFICATE' /etc/containerd /var/lib/skvaller || true"

RELEASED = """import os, sys
sys.path.insert(0, "/opt/released")
os.environ.setdefault("SSL_CERT_FILE", "/etc/ssl/certs/ca-certificates.crt")  # for conda's Python
"""


def put_program(machine: Booted, *, is_released: bool) -> None:
    """Replace the program, as pip does."""
    first = RELEASED if is_released else ""
    machine.path(SKVALLER).write_text(f"#!/opt/skvaller/bin/python\n{first}from mirror.cli import main\nmain()\n")


async def put_release(machine: Booted) -> None:
    released = await asyncio.to_thread(code_of, LAST_RELEASE)
    for package in ("gossip", "mirror"):
        shutil.copytree(released / package, machine.path(f"/opt/released/{package}"))
    # That release needs the guide's `chmod go-w` for conda's Python. The file is the host's, so a copy covers it.
    await machine.run(
        "python=$(realpath /opt/skvaller/bin/python); install -m 755 $python /opt/python-copy"
        " && mount --bind /opt/python-copy $python"
    )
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


async def test_two_runtimes_that_get_the_same_cache_and_a_users_unit_work_after_an_update_and_a_rollback(lab):
    async with two_hosts(lab, replace(CONTAINERD_STORE, containerd_config="version = 3\n")) as (hub, first, second):
        cache = await lab.add_registry("cache.test")
        await cache.push(lab.directory / "layout", "pause", "library/app:v1")
        name, ctr = "docker.io/library/app:v1", "ctr --namespace k8s.io images"
        ctr_pull = f"{ctr} pull --hosts-dir /etc/containerd/certs.d {name}"
        for machine in first, second:
            await put_release(machine)
            machine.path("/var/lib/kubelet/pods").mkdir(parents=True)  # `install` then configures containerd too
            (hosts := machine.path("/etc/containerd/certs.d/docker.io")).mkdir(parents=True)
            (hosts / "hosts.toml").write_text(f'[host."{cache.url}"]\ncapabilities = ["pull", "resolve"]\n')
        await first.run(f"{SKVALLER} install --reload-docker --restart-containerd", 300)
        await join(second, first, "--reload-docker --restart-containerd")
        await first.run(ctr_pull)
        for machine in first, second:  # the changelog's step
            file = machine.path("/etc/docker/daemon.json")
            file.write_text(json.dumps(json.loads(file.read_text()) | {"registry-mirrors": [cache.url]}))
            await machine.run("systemctl reload docker")

        unit = "systemd-run --wait --pipe --uid nobody"
        for is_released in False, True:
            for machine in first, second:
                put_program(machine, is_released=is_released)
                await machine.run(f"{SKVALLER} install --reload-docker", 300)
            await second.run(f"{unit} --property 'ExecStartPre=+{SKVALLER} status' true")
            if not is_released:
                assert "sudo" in await refused(second, f"{unit} {SKVALLER} status")
                await until(lambda: works(second, "skvaller images --at-risk app:v1"))
            with hub.refusing(503, {}), cache.refusing(503, {}):
                for pull, remove in (
                    (f"docker pull {name}", f"docker rmi {name}"),
                    (ctr_pull, f"{ctr} rm --sync {name}"),
                ):
                    await until(partial(works, second, pull))
                    await second.run(remove)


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

        for number, is_released in enumerate((False, True, False)):
            async with steady_pulls(nodes, public, private):
                for machine in machines:
                    put_program(machine, is_released=is_released)
                    assert "A test pull went through the mirror" in await machine.run(f"{SKVALLER} install", 300)
                    assert ("hosts.toml" in await machine.run(CERTIFICATES)) is not is_released
            image = await public.publish(f"lib/app:v{number}", [MEGABYTE])
            await asyncio.gather(*(node.pull(image.name) for node in nodes))
            assert sum(map(public.bytes_sent, image.layers())) == image.size()

        for machine in machines:
            await machine.run("skvaller uninstall")
            assert await machine.run(CERTIFICATES) == ""
