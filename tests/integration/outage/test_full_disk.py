"""An agent needs no free disk space to start, and a full disk costs the registry nothing extra."""

import asyncio
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from tests.integration.agents import Agent, start_agents
from tests.lab import Lab

pytestmark = pytest.mark.timeout(120)


def small_disk(directory: Path) -> Path:
    disk = directory / "small"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", disk], check=True)
    return disk


def fill(disk: Path) -> None:
    with suppress(OSError), (disk / "ballast").open("wb", buffering=0) as ballast:
        while ballast.write(bytes(4096)):
            pass


async def test_an_agent_starts_and_answers_on_a_full_disk(lab: Lab) -> None:
    registry = await lab.add_registry()
    [node] = await lab.add_machines(1)
    disk = small_disk(node.directory)
    places = ("--epoch-file", disk / "epoch", "--spool-dir", disk, "--layout-dir", disk / "layout")
    agent = Agent(node, "", [registry], ("--store", "oci-layout", *places))
    fill(disk)
    for _ in range(2):
        await agent.start()
        assert (await agent.probe("readyz")).endswith("200")
        assert (await agent.probe("v2/lib/none/manifests/v1?ns=registry.test")).endswith("404")
        await agent.process.stop()
    assert "cannot write the epoch file" in agent.process.log()


async def test_with_full_spools_the_registry_sends_no_more_than_without_a_mirror(lab: Lab) -> None:
    registry = await lab.add_registry()
    nodes = await lab.add_nodes(3)
    disk = small_disk(nodes[0].directory)
    fill(disk)
    await start_agents(nodes, registry, extra=("--spool-dir", str(disk)))
    image = await registry.publish("lib/app:v1", [20_000_000, 5_000_000, 500_000])
    await asyncio.gather(*(node.pull(image.name) for node in nodes))
    assert [node.content() for node in nodes] == [image.objects()] * len(nodes)
    copies = [registry.bytes_sent(digest) / size for digest, size in image.layers().items()]
    assert max(copies) <= len(nodes), copies
