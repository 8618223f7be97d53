"""A new node fetches the images that most others use before it accepts pods, and images in use get more copies."""

import json
import sys
from contextlib import AsyncExitStack

import pytest

from tests.integration.agents import ROUTER_PORT, Agent, start_agents
from tests.integration.containerd.pinning import leased
from tests.integration.prefetch.progress import staged
from tests.lab import Lab
from tests.lab.pods import create_container, pod, publish_pause
from tests.lab.registry import Login
from tests.waiting import until

LOGIN = Login("ann", "secret", "basic")
ANY_DISK = ("--prefetch-disk-percent-max", "100")


async def is_joined(agent: Agent) -> bool:
    answer = await agent.probe("-/prefetch?here")
    return answer.endswith("200") and json.loads(answer[:-3])["joined"]


@pytest.mark.timeout(300)
async def test_a_new_node_is_ready_when_it_has_the_images_that_most_others_use(lab: Lab) -> None:
    registry, private = await lab.add_registry(), await lab.add_registry("private.test", LOGIN)
    old = await lab.add_nodes(3)
    await publish_pause(registry, old[0].directory / "pause")
    common, rare = [await registry.publish(f"lib/{name}:v1", [3_000_000]) for name in ("common", "rare")]
    secret = await private.publish("lib/secret:v1", [1_000_000])
    extra = ("--prefetch-join-percent", "60", *ANY_DISK)
    agents = await start_agents(old, registry, private, extra=extra)
    async with AsyncExitStack() as stack:
        for number, node in enumerate(old):
            made = await stack.enter_async_context(pod(node, f"pod-{number}"))
            for image in (common, secret, *([rare] if number == 0 else [])):
                await node.pull(image.name, auth=(LOGIN.username, LOGIN.password) if image is secret else None)
                await create_container(node, made, image.name)

        async def used() -> bool:
            return [await each.metric("skvaller_containers_total") for each in agents] == [3, 2, 2]

        await until(used, 40)
        (new,) = await lab.add_nodes(1)
        agent = Agent(new, f"{old[0].address}:{ROUTER_PORT}", [registry, private], ("--zone", "zone-0", *extra))
        registry.forget()
        await agent.configure_containerd()
        await agent.start()
        assert not await is_joined(agent)
        await until(lambda: is_joined(agent), 60)
        assert common.name in await new.images()
        assert not {rare.name, secret.name} & (await new.images()).keys()
        assert registry.bytes_sent() < 10_000, "the layers came from the other nodes"
        assert await staged(new) == [secret.pinned], "a pod has to pull it, but finds it unpacked"
        await new.remove(common.name)
        await agent.process.stop()
        await registry.stop()
        await agent.start()
        await until(lambda: is_joined(agent), 40)  # less than the worker's retries for an unavailable source
        assert await staged(new) == sorted([common.pinned, secret.pinned]), "the registry is not needed"


@pytest.mark.timeout(300)
async def test_an_image_that_one_node_uses_gets_a_copy_in_another_zone(lab: Lab) -> None:
    registry, private = await lab.add_registry(), await lab.add_registry("private.test", LOGIN)
    nodes = await lab.add_nodes(4)
    await publish_pause(registry, nodes[0].directory / "pause")
    image = await registry.publish("lib/app:v1", [3_000_000])
    secret = await private.publish("lib/secret:v1", [1_000_000])
    seeds = f"{nodes[0].address}:{ROUTER_PORT}"
    impatient = (sys.executable, "-m", "tests.integration.impatient")
    agents = [
        Agent(
            node,
            seeds,
            [registry, private],
            ("--zone", f"zone-{number // 2}", "--prefetch-copies", "2", *ANY_DISK),
            within=impatient,
        )
        for number, node in enumerate(nodes)
    ]
    for agent in agents:
        await agent.start()
        await agent.configure_containerd()
    async with pod(nodes[0], "only") as only:
        await nodes[0].pull(image.name)
        await nodes[0].pull(secret.name, auth=(LOGIN.username, LOGIN.password))
        registry.forget()
        for each in (image, secret):
            await create_container(nodes[0], only, each.name)

        async def copied() -> bool:
            pinned = [await leased(node) or set() for node in nodes[1:]]
            return all(any(each.objects() <= held for held in pinned) for each in (image, secret))

        await until(copied, 60)
        assert [set(image.layers()) <= node.content() for node in nodes[:2]] == [True, False], (
            "another zone comes first"
        )
        assert sum(set(image.layers()) <= node.content() for node in nodes[2:]) == 1
        assert registry.bytes_sent() < 10_000
        assert sum(secret.objects() <= node.content() for node in nodes[2:]) == 1
        assert not any([await node.images() or await staged(node) for node in nodes[1:]]), "a copy is only blobs"
