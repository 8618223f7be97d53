"""Checks what an outage of a private registry does to a node's pulls."""

from typing import TYPE_CHECKING

import pytest

from tests.lab import PullError

if TYPE_CHECKING:
    from tests.lab import Image, Registry
    from tests.lab.node import Node


async def hold_private(node: Node, registry: Registry, count: int) -> list[Image]:
    """Let a node pull new images with the registry's login. Each has a repository of its own."""
    images = [await registry.publish(f"team/held-{number}:v1", [300_000]) for number in range(count)]
    for image in images:
        await node.pull(image.name, auth=(registry.login.username, registry.login.password))
    return images


async def only_the_password_works_in_an_outage(node: Node, registry: Registry, image: Image) -> None:
    """Pull an image that another node holds, before and after the node has it too."""
    right = registry.login.username, registry.login.password

    async def others_fail() -> None:
        for login in None, (right[0], "a guess"):
            with pytest.raises(PullError):
                await node.pull(image.name, auth=login)

    with registry.refusing(503, {}):
        await others_fail()
        await node.pull(image.name, auth=right)
        assert image.pinned in await node.images()
        await others_fail()
