"""An image's only holder returns while an agent waits for a registry that hangs."""

import asyncio

from tests.integration.agents import PEER_PORT
from tests.integration.ordinary import ordinary_cluster
from tests.waiting import until

REJECT = (
    "add table inet fault; add chain inet fault in { type filter hook input priority 0; }; "
    f"add rule inet fault in tcp dport {PEER_PORT} reject with tcp reset"
)


async def test_a_holder_that_returns_during_the_wait_for_the_registry_serves_the_pull(lab):
    async with ordinary_cluster(lab) as cluster:
        holder, other = cluster.agents
        front = cluster.registry.front
        image = await cluster.registry.publish("team/app:v1", [100_000])
        await holder.pull(image)
        await holder.node.run("nft", REJECT)
        async with front.failing("hang"), asyncio.TaskGroup() as tasks:
            front.requests.clear()
            tasks.create_task(other.node.pull(image.pinned, timeout_s=60))
            await until(lambda: any("/team/app/" in each.path for each in front.requests))
            await holder.node.run("nft", "delete table inet fault")
        assert await other.metric("skvaller_content_bytes_total", face="client") > 100_000
