"""Pulls new images on nodes all the time, while a test replaces their agents."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count
from typing import TYPE_CHECKING

from tests.lab import PullError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from tests.lab import Registry
    from tests.lab.node import Node

_NUMBERS = count()


@asynccontextmanager
async def steady_pulls(nodes: Sequence[Node], *registries: Registry) -> AsyncIterator[None]:
    """Pull new images of each registry on all nodes, with its login, until the block has ended. None may fail."""
    has_ended = False
    failures = []

    async def pull(node: Node, name: str, registry: Registry) -> None:
        login = registry.login and (registry.login.username, registry.login.password)
        try:
            await node.pull(name, auth=login)
        except PullError as error:
            failures.append(f"{node.name}, {name}: {error}")

    async def keep_pulling(registry: Registry) -> None:
        is_last = False
        while not is_last:
            is_last = has_ended
            image = await registry.publish(f"team/steady:v{next(_NUMBERS)}", [300_000])
            await asyncio.gather(*(pull(node, image.name, registry) for node in nodes))

    async with asyncio.TaskGroup() as tasks:
        for registry in registries:
            tasks.create_task(keep_pulling(registry))
        yield
        has_ended = True
    assert not failures
