"""One round of a storm: an image, one or two faults, and a pull on every node that does not have the image."""

import asyncio
import json
import sys
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from random import Random

from tests.integration.agents import CLIENT_PORT, ROOT
from tests.integration.witness import Ending
from tests.lab import Image, Node, PullError
from tests.storm.faults import FAULTS, LASTING
from tests.storm.scene import Scene

HOLDERS_MAX = 2
PULL_S_MAX = 90.0
LATE_S_MAX = 1.0
"""The longest delay before a fault starts, once the pulls have begun."""
LOG_CHARACTERS = 2000


@dataclass
class Round:
    """The result of a round. `pulls` has each node's seconds or error message, and the key None is the control node."""

    faults: list[str]
    pulls: dict[str | None, float | str] = field(default_factory=dict)
    wrong: list[Ending] = field(default_factory=list)
    """Responses in which a client next to the runtimes received wrong bytes."""
    ended: dict[str, str] = field(default_factory=dict)
    """The agents that exited on their own since the previous round began, with the tails of their logs."""

    @property
    def alone_s(self) -> float | None:
        """The seconds that the pull without the mirror took, or None if it failed."""
        alone = self.pulls[None]
        return None if isinstance(alone, str) else alone

    def __str__(self) -> str:
        """Summarize the round on one line."""
        shown = [
            f"{node or 'alone'} {'failed' if isinstance(took, str) else f'{took:.1f} s'}"
            for node, took in self.pulls.items()
        ]
        return f"{' + '.join(self.faults)}: {', '.join(shown)}" + "".join(f"; {name} ended" for name in self.ended)


async def play(scene: Scene, seed: str, faults: list[str]) -> Round:
    """Play a round; the same seed draws the same image, holders and faults."""
    rng = Random(seed)
    scene.image = rng.choice(scene.images)
    drawn = rng.sample(faults, min(len(faults), rng.choice([1, 1, 2])))
    outcome = Round(sorted(drawn, key=lambda name: name not in LASTING))
    for agent in scene.agents:
        if not agent.process.running:
            outcome.ended[agent.node.name] = agent.process.log()[-LOG_CHARACTERS:]
            await agent.start()
    scene.well = list(scene.agents)
    scene.holders = rng.sample(scene.agents, rng.randint(0, HOLDERS_MAX))
    await asyncio.gather(*(agent.node.pull(scene.image.name) for agent in scene.holders))
    asking = [agent.node for agent in scene.agents if agent not in scene.holders]
    async with AsyncExitStack() as stack:
        for name in LASTING:
            if name in outcome.faults:
                await stack.enter_async_context(FAULTS[name](scene, rng))
        pulls = {None: scene.control} | {node.name: node for node in asking}
        pulling = asyncio.gather(*(_pull(node, scene.image) for node in pulls.values()))
        beside = asyncio.create_task(_witness(rng.choice(asking), scene.image))
        for name in outcome.faults:
            if name not in LASTING:
                await asyncio.sleep(rng.uniform(0, LATE_S_MAX))
                await stack.enter_async_context(FAULTS[name](scene, rng))
        outcome.pulls = dict(zip(pulls, await pulling, strict=True))
        outcome.wrong = [ending for ending in await beside if ending.status == 200 and not ending.right]
    await asyncio.gather(*(node.remove(scene.image.name) for node in [scene.control, *(a.node for a in scene.agents)]))
    return outcome


async def _pull(node: Node, image: Image) -> float | str:
    try:
        took_s = await node.pull(image.name, timeout_s=PULL_S_MAX)
    except PullError as error:
        return str(error)
    missing = image.objects() - node.content()
    return f"without {sorted(missing)}" if missing else took_s


async def _witness(node: Node, image: Image) -> list[Ending]:
    """Fetch the layers from the node's agent with a plain client, and return how each response ended."""
    program = (sys.executable, "-m", "tests.integration.witness", str(CLIENT_PORT), image.name.rpartition(":")[0])
    lines = await node.run(*program, image.layout, "", *map(str, image.layers()), environment={"PYTHONPATH": str(ROOT)})
    return [Ending(**json.loads(line)) for line in lines.splitlines()]
