"""A running cluster rotates its secret."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from gossip import ClusterSecret, Config, Node
from tests.integration.gossip.nodes import configs, names
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

OLD_TEXT = b"the secret that the cluster had from the beginning"
NEW_TEXT = b"the secret that the cluster is to have from now on"
OLD, NEW = ClusterSecret(OLD_TEXT), ClusterSecret(NEW_TEXT)
BOTH, BOTH_OLD_FIRST = ClusterSecret(NEW_TEXT, OLD_TEXT), ClusterSecret(OLD_TEXT, NEW_TEXT)
WATCH_S = 0.01


class Rolling:
    """Nodes in a rolling restart. Each holds its own name as a key.

    A background task continuously checks that all running nodes see each other.
    """

    def __init__(self, settings: list[Config]) -> None:
        self._settings = settings
        self._started = AsyncExitStack()
        self._joined: dict[str, tuple[Node, AsyncExitStack]] = {}

    @asynccontextmanager
    async def running(self, secret: ClusterSecret) -> AsyncIterator[None]:
        """Run all nodes inside the context. Fails if a running node is ever hidden."""
        self._joined = {config.name: await self._enter(config, secret) for config in self._settings}
        await until(self._all_met)
        watcher = asyncio.create_task(self._watch())
        try:
            yield
            assert not watcher.done(), watcher
        finally:
            watcher.cancel()
            await self._started.aclose()

    async def restart_all_with(self, secret: ClusterSecret) -> None:
        """Restart the nodes one by one, each after the previous one has rejoined."""
        for config in self._settings:
            _, stack = self._joined.pop(config.name)
            await stack.aclose()
            node, stack = await self._enter(config, secret)
            others = list(self._joined.values())
            await until(lambda node=node, others=others: self._met(node, [o for o, _ in others]))  # type: ignore[misc]
            self._joined[config.name] = (node, stack)

    async def _enter(self, config: Config, secret: ClusterSecret) -> tuple[Node, AsyncExitStack]:
        stack = await self._started.enter_async_context(AsyncExitStack())
        node = Node(replace(config, secret=secret))
        node.add(config.name.encode())
        await stack.enter_async_context(node)
        run = asyncio.create_task(node.run())
        stack.callback(run.cancel)
        return node, stack

    def _met(self, node: Node, others: list[Node]) -> bool:
        """Return whether a node and the others see each other's keys."""
        pairs = [(node, other) for other in others] + [(other, node) for other in others]
        return all(names(one, other.me.name.encode()) == [other.me.name] for one, other in pairs)

    def _all_met(self) -> bool:
        nodes = [node for node, _ in self._joined.values()]
        return all(self._met(node, [other for other in nodes if other is not node]) for node in nodes)

    async def _watch(self) -> None:
        while True:
            assert self._all_met()
            await asyncio.sleep(WATCH_S)


def settings() -> list[Config]:
    """Return settings for three nodes that all have each other as seeds."""
    three = configs(3)
    seeds = tuple(f"127.0.0.1:{config.router_port}" for config in three)
    return [replace(config, seeds=seeds) for config in three]


async def test_a_cluster_changes_its_secret_and_no_running_member_is_ever_hidden() -> None:
    rolling = Rolling(settings())
    async with rolling.running(OLD):
        await rolling.restart_all_with(BOTH)
        await rolling.restart_all_with(NEW)


async def test_a_rotation_can_be_rolled_back_halfway() -> None:
    rolling = Rolling(settings())
    async with rolling.running(BOTH):
        await rolling.restart_all_with(BOTH_OLD_FIRST)
        await rolling.restart_all_with(OLD)


async def test_a_node_with_only_the_old_secret_is_refused_after_the_rotation() -> None:
    ours, theirs = configs(2)
    async with Node(replace(ours, secret=NEW)) as node, Node(replace(theirs, secret=OLD)) as outsider:
        await until(lambda: node.counters.refused_connections > 0)
        await asyncio.sleep(0.5)
        assert node.members() == outsider.members() == []
        assert node.counters.messages_in == 0


async def test_a_byte_order_mark_in_the_secret_file_does_not_split_the_cluster(tmp_path: Path) -> None:
    marked = tmp_path / "secret"
    marked.write_bytes(b"\xef\xbb\xbf" + OLD_TEXT + b"\n")
    one, two, _ = settings()
    async with (
        Node(replace(one, secret=ClusterSecret.from_file(marked))) as node,
        Node(replace(two, secret=OLD)) as another,
        asyncio.TaskGroup() as tasks,
    ):
        running = [tasks.create_task(each.run()) for each in (node, another)]
        await until(lambda: bool(node.members() and another.members()))
        for task in running:
            task.cancel()
