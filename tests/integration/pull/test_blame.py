"""A healthy holder is not blamed for what happens on the node that pulls. Each node has a real containerd."""

import asyncio
import subprocess

import pytest

from mirror.p2p.peers.quarantine import COMMIT_S
from tests.integration.agents import CLIENT_PORT, start_agents
from tests.lab import Lab, PullError

pytestmark = pytest.mark.timeout(120)

LAYER_BYTES = 9_000_000


async def two_nodes(lab):
    """The first node has an image with one large layer, and the agent of the second knows that."""
    registry = await lab.add_registry()
    holder, node = await lab.add_nodes(2)
    image = await registry.publish("lib/app:v1", [LAYER_BYTES])
    (layer,) = image.layers()
    _, agent = agents = await start_agents([holder, node], registry)
    await agents[0].pull(image)
    return registry, image, layer, agent


async def test_after_a_full_disk_the_only_holder_serves_the_layer_again(lab: Lab) -> None:
    registry, image, layer, agent = await two_nodes(lab)
    await registry.stop()
    # containerd renames from `ingest` to `blobs`, so the disk has to hold both. It runs full near the layer's end.
    disk = agent.node.content_dir
    disk.mkdir(exist_ok=True)  # containerd 2.1 creates it at its first pull
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={LAYER_BYTES - 200_000}", "tmpfs", disk], check=True)
    (disk / "ingest").mkdir()
    with pytest.raises(PullError, match="no space left"):
        await agent.node.pull(image.pinned)
    subprocess.run(["mount", "-o", f"remount,size={3 * LAYER_BYTES}", disk], check=True)
    await agent.node.back_off()
    await agent.node.pull(image.pinned)
    assert layer in agent.node.content()
    assert await agent.metric("skvaller_blamed_deliveries_total") == 0


async def test_a_client_that_reads_ranges_causes_no_suspicion_of_the_holder(lab: Lab) -> None:
    registry, image, layer, agent = await two_nodes(lab)
    registry.forget()
    url = f"http://127.0.0.1:{CLIENT_PORT}/v2/lib/app/blobs/{layer}?ns={registry.name}"
    for part in ("-51", "5000000-5050000"):
        options = ("--silent", "--output", "/dev/null", "--write-out", "%{http_code}", "--range", part)
        assert await agent.node.run("curl", *options, url) == "206"
        await asyncio.sleep(2 * COMMIT_S)
    await agent.node.pull(image.name)
    assert registry.bytes_sent(layer) == 0
    assert await agent.metric("skvaller_suspected_deliveries_total") == 0
