"""Nodes follow a rollout: real containerds, registries and agents."""

import asyncio
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

import pytest

from tests.benchmark.rolling_update import limit_registry
from tests.integration.agents import ROUTER_PORT, Agent, all_met
from tests.integration.impatient import IMPATIENT
from tests.integration.prefetch.progress import WITHIN_S, has, leases, staged, write
from tests.lab import Login, PullError
from tests.lab.pods import create_container, pod, publish_pause
from tests.lab.process import run
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab

pytestmark = pytest.mark.timeout(300)
LOGIN = Login("ann", "secret")
AUTH = (LOGIN.username, LOGIN.password)


def downloading(node):
    """The bytes of the objects that a node's containerd has not committed yet."""
    try:
        return sum(each.stat().st_size for each in node.content_dir.glob("ingest/*/data"))
    except FileNotFoundError:  # one was just committed
        return 0


async def test_nodes_that_run_the_old_image_have_the_new_one_unpacked_before_their_pod_pulls_it(lab: Lab) -> None:
    public = await lab.add_registry()
    private, protected = [await lab.add_registry(name, LOGIN) for name in ("private.test", "protected.test")]
    registries = [protected, public, private]
    first, second = nodes = await lab.add_nodes(2)
    await publish_pause(public, lab.directory / "pause")
    old = [await each.publish("lib/app:1.0", [1000]) for each in registries]
    new = [await each.publish("lib/app:1.1", [9_000_000, 2_000_000]) for each in registries]
    file = lab.directory / "skvaller.toml"
    write(file, prefetch_rollouts=True)
    tables = [f'[registries."{each.name}"]\nurl = "{each.url}"\n' for each in reversed(registries)]
    file.write_text(file.read_text() + "".join(tables) + 'authorize = "upstream"\n')
    async with AsyncExitStack() as stack:
        pods = [await stack.enter_async_context(pod(node, "app")) for node in nodes]
        for node, made in zip(nodes, pods, strict=True):
            for image in old:
                await node.pull(image.name, auth=AUTH)
                await create_container(node, made, image.name)
        agents = [
            Agent(node, f"{first.address}:{ROUTER_PORT}", [], ("--config", file), within=IMPATIENT) for node in nodes
        ]
        for agent in agents:
            await agent.start()
            await agent.configure_containerd()
        await all_met(agents)
        for each in registries:
            each.forget()
        for image in new[:2]:
            await first.pull(image.name, auth=AUTH)
        await until(lambda: staged(second), WITHIN_S)

        await limit_registry(lab, first, mbit=1)
        pulling = asyncio.create_task(first.pull(new[2].name, auth=AUTH))
        await until(lambda: downloading(second) > 100_000)
        assert next(iter(new[2].layers())) not in first.content(), "the follower reads a layer that is still in flight"
        await run("tc", "qdisc", "del", "dev", first.link, "root")
        await pulling

        async def followed() -> bool:
            return await agents[1].metric("skvaller_prefetches_total", result="pulled") == 3

        await until(followed, WITHIN_S)
        assert await staged(second) == sorted(image.pinned for image in new)
        # Behind so slow a leader, the follower may ask the registry for a sample. It has no login, and gets nothing.
        assert {each.status for each in private.exchanges if each.client.endswith(second.address)} <= {401}
        assert not any([await has(second, name) for image in new for name in (image.name, image.pinned)])
        assert await staged(first) == [], "its own pods pull them"
        received = await agents[1].metric("skvaller_content_bytes_total", face="client")
        snapshots = await second.ctr("snapshots", "ls")
        await asyncio.sleep(1.5)  # nodes share a registry's answer for one second
        with pytest.raises(PullError, match=r"401|authorization|denied"):
            await second.pull(new[2].name)
        for image in new:
            await second.pull(image.name, auth=AUTH)
        assert await second.ctr("snapshots", "ls") == snapshots, "nothing was left to unpack"
        assert await agents[1].metric("skvaller_content_bytes_total", face="client") < received + 10_000
        for registry, image in zip(registries, new, strict=True):
            assert registry.bytes_sent() < 1.01 * image.size()
        assert await agents[1].metric("skvaller_rollout_guesses_total", result="hit") == 3

        async def released() -> bool:
            return await staged(second) + await leases(second) == []

        await until(released, WITHIN_S)
        await second.collect_garbage()
        for image in new[1:]:
            assert image.objects() <= second.content(), "the image record keeps the layers for other nodes"
            await create_container(second, pods[1], image.name)
