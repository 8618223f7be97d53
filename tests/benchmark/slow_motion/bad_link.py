"""The scenes in which one node has a bad link. The nodes start half a second apart. Only healthy ones are timed.

They run at normal speed, because the kernel's timers decide what a lost packet costs.
"""

import asyncio

from tests.benchmark.slow_motion.governor import MEASURING
from tests.benchmark.slow_motion.node import Node
from tests.benchmark.slow_motion.registry import Image
from tests.benchmark.slow_motion.runtime import Pull
from tests.benchmark.slow_motion.scenes import REST_S, Cluster, main

BAD_NODE = {"bad-direct": 0, "bad-leader": 0, "bad-relay": 1, "bad-holder": 0}
"""The position of the node with the bad link in the order of the pulls."""
SLOW_BITS_PER_S = 4.8e6
FAULTS = {
    "receives": lambda link: link.limit(SLOW_BITS_PER_S, outgoing=False),
    "sends": lambda link: link.limit(SLOW_BITS_PER_S, outgoing=True),
    "loses": lambda link: link.lose_packets(10),
}
APART_S = 0.5


class BadLinkCluster(Cluster):
    """A cluster for one such scene."""

    async def _play(self, scene: str) -> dict[str, float]:
        image, bad = self._registry.publish(self._options.layers), self._nodes[BAD_NODE[scene]]
        if scene != "bad-direct":
            await self._start_agents()
            if scene == "bad-holder":
                assert not (await self._pull(bad, scene, image)).error
                self._registry.sent_bytes.clear()
                self._registry.tag_lookups = 0
            await asyncio.sleep(REST_S)
        async with self._governor.running(MEASURING, 0):
            FAULTS[self._options.fault](bad.link)
            await asyncio.sleep(APART_S)  # tc applies its commands in the background
            return await self._measure(scene, image)

    async def _pull_everywhere(self, scene: str, image: Image) -> list[Pull]:
        pulls = [asyncio.create_task(self._pull(node, scene, image)) for node in self._nodes]
        self._untimed = pulls.pop(BAD_NODE[scene])
        if scene == "bad-holder":
            self._untimed.cancel()
        return await asyncio.gather(*pulls)

    async def _pull(self, node: Node, scene: str, image: Image) -> Pull:
        await asyncio.sleep(APART_S * self._nodes.index(node))
        pull = Pull(node, direct=scene == "bad-direct")
        await pull.run(image)
        return pull


if __name__ == "__main__":
    main(BadLinkCluster)
