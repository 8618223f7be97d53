"""Pulls an image on all nodes at once, and counts the registry's copies."""

import asyncio
from collections.abc import Iterable

from tests.integration.agents import Agent
from tests.lab import Image, Node, Registry


def copies(registry: Registry, image: Image) -> float:
    """How many copies of the image left the registry."""
    sent = sum(registry.bytes_sent(digest) for digest in image.layers())
    return sent / sum(image.layers().values())


def registry_overtook(agents: Iterable[Agent]) -> bool:
    """Whether an agent measured that the registry is much faster than its peer, and moved there.

    A busy machine can cause that in any rollout that lasts over three seconds.
    """
    return any("overtaking it through the registry" in agent.process.log() for agent in agents)


async def pull_everywhere(nodes: list[Node], image: Image) -> None:
    await asyncio.gather(*(node.pull(image.name) for node in nodes))
    assert [image.objects() <= node.content() for node in nodes] == [True] * len(nodes)
