"""One image has two indexes, as after a rebuild that changes only its attestations."""

import asyncio
import json
from types import SimpleNamespace

from mirror.commands.demo.image_builder import _write_document, _write_name
from mirror.core.oci import OCI_INDEX
from mirror.p2p.cluster.keys import Use
from mirror.prefetch.in_use import ImagesInUse
from tests.lab.images import HERE
from tests.lab.pods import create_container, pod, publish_pause
from tests.waiting import until


async def test_each_tag_is_reported_with_its_own_index_until_it_moves_to_another_image(lab):
    registry = await lab.add_registry()
    [node] = await lab.add_nodes(1)
    await publish_pause(registry, node.directory / "pause")
    first = await registry.publish("lib/app:1", architectures=[HERE, "arm"])
    blobs, second = first.layout / "blobs" / "sha256", f"{registry.name}/lib/app:2"
    index = json.loads((blobs / first.root.digest.hex).read_bytes()) | {"annotations": {"build": "2"}}
    rebuilt = _write_document(blobs, OCI_INDEX, index)
    _write_name(first.layout, "rebuilt", rebuilt)
    await registry.push(first.layout, "rebuilt", "lib/app:2")

    async def reported():
        seen = []
        watching = asyncio.create_task(
            ImagesInUse(node.socket, SimpleNamespace(used=seen.append, finished=lambda _uses: None), print).run()
        )
        try:
            return (await until(lambda: seen))[0]
        finally:
            watching.cancel()
            await asyncio.wait({watching})

    async with pod(node, "one") as one:
        for name in (first.name, second):
            await node.pull(name)
            await create_container(node, one, name)
        assert await reported() == {Use(first.name, first.root.digest), Use(second, rebuilt.digest)}

        moved = await registry.publish("lib/app:2")
        await node.pull(moved.name)
        assert await reported() == {Use(first.name, first.root.digest), Use(second, rebuilt.digest)}
