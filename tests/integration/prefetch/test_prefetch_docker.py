"""Docker hosts follow a rollout too: real engines with either image store."""

import re
from functools import partial
from typing import TYPE_CHECKING

import pytest

from tests.integration.install.docker_hosts import join, two_hosts
from tests.integration.install.machines import MEGABYTE, SKVALLER, works
from tests.lab.docker import CLASSIC, CONTAINERD_STORE
from tests.lab.pods import SLEEP
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab
    from tests.lab.booted import Booted

pytestmark = pytest.mark.timeout(600)


async def counted(machine: Booted, sample: str) -> bool:
    return await works(machine, f"curl --silent http://{machine.node.address}:29994/metrics | grep '{sample}'")


async def reloads(machine: Booted) -> float:
    """How often the agent has read its settings again. A change of a hosts.toml counts too."""
    metrics = await machine.run(f"curl --silent --fail http://{machine.node.address}:29994/metrics")
    return sum(map(float, re.findall(r'reloads_total\{result="done"\} (\S+)', metrics)))


async def reloaded_since(machine: Booted, before: float) -> bool:
    return await reloads(machine) > before


@pytest.mark.parametrize("engine", [CLASSIC, CONTAINERD_STORE], ids=["classic", "containerd"])
async def test_a_host_that_runs_the_old_image_has_the_new_one_before_it_pulls(lab: Lab, engine) -> None:
    async with two_hosts(lab, engine) as (hub, first, second):
        await second.run(f"docker run --detach --network none --entrypoint {SLEEP} app:v1 infinity")
        await first.run(f"docker run --detach --network none --entrypoint {SLEEP} app:v1 infinity")
        await first.run(f"{SKVALLER} install --reload-docker")
        await join(second, first, "--reload-docker")
        counts = {machine: await reloads(machine) for machine in (first, second)}
        for machine in (first, second):
            file = machine.path("/etc/skvaller/skvaller.toml")
            file.write_text(f"prefetch_rollouts = true\nprefetch_disk_percent_max = 100\n{file.read_text()}")
        for machine, count in counts.items():
            await until(partial(reloaded_since, machine, count), 60)
        new = await hub.publish("library/app:v2", [2 * MEGABYTE])
        await first.run("docker pull app:v2")
        await until(partial(counted, second, 'prefetches_total{result="pulled"} 1'), 60)
        assert not await works(second, "docker image inspect app:v2"), "a predicted image is only staged"
        snapshots = "ctr --namespace moby snapshots ls | grep --count ^sha256 || true"
        before = await second.run(snapshots)
        assert sum(map(hub.bytes_sent, new.layers())) == new.size()
        await first.run("systemctl stop skvaller")
        await second.run("docker pull app:v2")
        assert sum(map(hub.bytes_sent, new.layers())) == new.size()
        assert await second.run(snapshots) == before == ("0\n" if engine is CLASSIC else "2\n")
        assert await counted(second, 'guesses_total{result="hit"} 1')
