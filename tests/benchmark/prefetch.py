"""Measures a prefetch on all nodes: its cost to the registry, its duration, and how much it delays pods.

    python -m tests.benchmark.prefetch [--nodes N] [--old N] [--megabytes N] [--containerd NAME]

The containerds and agents are real: `--nodes` nodes have the containerd called NAME (`tests.lab.fetch_containerd`), and
`--old` nodes containerd 1.6. `skvaller prefetch` makes them fetch a public image, and then a private one with
credentials from a file. Afterwards every node creates a container from each image, with the registries stopped.

The nodes also prefetch a large layer while a pod on the same node pulls a small image. They do so one after another,
because they share this machine's disk. The baseline is a simultaneous pull on a node that prefetches nothing. Needs
root and the lab's tools.
"""

import argparse
import asyncio
import json
import os
import statistics
from typing import TYPE_CHECKING

from tests.benchmark.figures import figure
from tests.integration.agents import COMMAND, ROOT, Agent, start_agents
from tests.lab import Lab, Login
from tests.lab.fetch_containerd import fetch, find, version
from tests.lab.pods import PAUSE, create_container, pod, publish_pause
from tests.lab.process import run

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from tests.lab import Image, Node, Registry

MEGABYTE = 1_000_000
LAYERS = 3
LOGIN = Login("ann", "secret")
LONGER_S_MAX = 0.3
SETTLE_S = 2.0
MBIT = 400
"""The speed of each node's link, which makes a prefetch last long enough to overlap with a pod's pull."""


async def main(nodes: int, old: int, megabytes: int, containerd: str) -> None:
    async with Lab.open() as lab:
        public = await lab.add_registry()
        private = await lab.add_registry("private.test", LOGIN)
        newer, older = find(containerd), fetch("bookworm")
        every = [*await add_nodes(lab, nodes, newer), *await add_nodes(lab, old, older)]
        print(f"{nodes} nodes with containerd {version(newer)}, {old} with {version(older)}; {megabytes} MB")
        await publish_pause(public, lab.directory / "pause")
        layers = [megabytes * MEGABYTE // LAYERS + number for number in range(LAYERS)]
        images = [await each.publish("lib/large:v1", layers) for each in (public, private)]
        login = lab.directory / "config.json"
        login.write_text(
            json.dumps({"auths": {private.name: {"username": LOGIN.username, "password": LOGIN.password}}})
        )
        agents = await start_agents(every, public, private, extra=("--prefetch-auth-file", str(login)))
        await prefetch(agents[0], f"{public.name}/{PAUSE}")
        for node in every:
            await run(*("tc", "qdisc", "add", "dev", node.link, "root", "tbf"), *limit())
        await measure(agents[0], public, images[0], "public")
        await measure(agents[0], private, images[1], "private")
        await measure_pods(agents[0], agents[1:], public, layers[0])
        await asyncio.sleep(SETTLE_S)
        await public.stop()
        await private.stop()
        for node in every:
            async with pod(node, "one") as one:
                for image in images:
                    await create_container(node, one, image.name)
        figure("nodes with a container of both, the registries stopped", len(every), "")


async def add_nodes(lab: Lab, count: int, programs: Path) -> list[Node]:
    """Add nodes that run the containerd in the directory `programs`."""
    nodes = await lab.add_machines(count)
    path = {"PATH": f"{programs}:{os.environ['PATH']}"}
    for node in nodes:
        command = [programs / "containerd", "-c", node.directory / "config.toml"]
        node.containerd = node.process("containerd", command, path)
        await node.start()
    return nodes


def limit() -> tuple[str, ...]:
    return ("rate", f"{MBIT}mbit", "burst", "256kb", "latency", "50ms")


async def prefetch(agent: Agent, image: str, *nodes: str) -> float:
    """Prefetch an image on these nodes, or by default on all. Return the slowest node's seconds."""
    arguments = (
        "prefetch",
        "--wait",
        "--json",
        "--timeout",
        "20m",
        "--secret-file",
        agent.node.directory / "secret",
        *(("--nodes", ",".join(nodes)) if nodes else ()),
        image,
    )
    printed = await agent.node.run(*COMMAND, *arguments, environment={"PYTHONPATH": str(ROOT)})
    answers = json.loads(printed)["nodes"]
    assert all(node["state"] == "done" for node in answers), answers
    return max(node["seconds"] for node in answers)


async def measure(agent: Agent, registry: Registry, image: Image, kind: str) -> None:
    registry.forget()
    slowest_s = await prefetch(agent, image.name)
    figure(f"{kind} image: copies that left the registry", registry.bytes_sent() / image.size(), "", 1.05)
    figure(f"{kind} image: fetched and unpacked on the slowest node", slowest_s, "s")


async def measure_pods(idle: Agent, agents: Sequence[Agent], registry: Registry, size: int) -> None:
    """A pod on each node pulls a small image while its node, and no other, prefetches a large one."""
    longer = []
    for agent in agents:
        name = agent.node.name
        large = await registry.publish(f"lib/other-{name}:v1", [size])
        small = [await registry.publish(f"lib/small-{name}-{at}:v1", [50_000]) for at in ("there", "idle")]
        fetching = asyncio.create_task(prefetch(idle, large.name, name))
        while not await is_pulling(agent):
            assert not fetching.done(), "the image came too fast for a pod to meet it"
            await asyncio.sleep(0.05)
        there_s, idle_s = await asyncio.gather(agent.node.pull(small[0].name), idle.node.pull(small[1].name))
        longer.append(there_s - idle_s)
        await fetching
    pauses = [await agent.metric("skvaller_prefetch_pauses_total") for agent in agents]
    figure("prefetches that gave way to a pod's pull", sum(pauses), "")
    figure("how much longer these pods waited, median", statistics.median(longer), "s", LONGER_S_MAX)
    figure("how much longer these pods waited, most", max(longer), "s", LONGER_S_MAX)


async def is_pulling(agent: Agent) -> bool:
    """Return whether the node is downloading layers of a prefetched image now."""
    answer = json.loads((await agent.probe("-/prefetch?here"))[:-3])
    return any(each["state"] == "pulling" and each["bytes_done"] for each in answer["here"])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--old", type=int, default=1)
    parser.add_argument("--megabytes", type=int, default=300)
    parser.add_argument("--containerd", default="forky")
    options = parser.parse_args()
    asyncio.run(main(options.nodes, options.old, options.megabytes, options.containerd))
