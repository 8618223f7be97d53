"""Which images a node uses, as real containers use them."""

from __future__ import annotations

import asyncio

from mirror.p2p.cluster.keys import Use
from mirror.prefetch import in_use
from mirror.prefetch.in_use import ImagesInUse
from tests.lab import Lab
from tests.lab.pods import create_container, pod, publish_pause
from tests.waiting import until


async def test_images_of_containers_are_in_use_and_those_that_were_there_before_the_pod_are_told(
    lab: Lab, monkeypatch
) -> None:
    monkeypatch.setattr(in_use, "LOOK_S_MIN", 0.1)
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    await publish_pause(registry, node.directory / "pause")
    there, late, unused = [await registry.publish(f"lib/{name}:v1") for name in ("there", "late", "unused")]
    await node.pull(there.name)
    await node.pull(unused.name)
    seen: list[frozenset[Use]] = []
    started: list[bool] = []
    watching = asyncio.create_task(ImagesInUse(node.socket, seen.append, started.append).run())

    async def uses(*images: Use) -> None:
        async def told() -> bool:
            return bool(seen) and seen[-1] == frozenset(images)

        await until(told, 20)

    try:
        await uses()
        async with pod(node, "one") as one:
            await create_container(node, one, there.name)
            await uses(Use(there.name, there.root.digest))
            assert started == [True]
            await node.pull(late.pinned)
            await create_container(node, one, late.pinned)
            await uses(Use(there.name, there.root.digest), Use(late.pinned, late.root.digest))
            assert started == [True, False]
        await uses()
    finally:
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)
