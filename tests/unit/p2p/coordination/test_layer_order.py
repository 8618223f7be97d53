"""Which layers a node downloads before its runtime requests them, and for how long it keeps them."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest, Repository
from mirror.p2p.coordination import layer_order as in_step
from mirror.p2p.coordination.layer_order import LAYERS_MAX, LayerOrder
from mirror.p2p.coordination.messages import Part

REPOSITORY = Repository("registry.test", "lib/app")
LAYERS = [Digest("sha256", f"{number:064x}") for number in range(8)]


class Node:
    """A node whose layers come from `giver`, which is downloading the layers `next_door`."""

    def __init__(self):
        self.giver, self.chains, self.error = "alice", True, None
        self.coming, self.kept, self.next_door, self.questions = set(), set(), set(), []
        self.in_step = LayerOrder(self.own_part, self.part_of, slots=4, chains=lambda: self.chains)
        self.in_step.expect(REPOSITORY, LAYERS)

    def own_part(self, _registry, digest):
        return Part(taking=LAYERS.index(digest) in self.coming | self.kept, giver=self.giver)

    async def part_of(self, _name, _registry, digest):
        self.questions.append(LAYERS.index(digest))
        return None if self.next_door is None else Part(taking=LAYERS.index(digest) in self.next_door)

    @asynccontextmanager
    async def take(self, digest):
        if self.error:
            raise self.error
        self.kept.add(LAYERS.index(digest))
        try:
            yield
        finally:
            self.kept.remove(LAYERS.index(digest))

    async def asks(self, *numbers):
        for number in numbers:
            self.coming.add(number)
            self.in_step.asked(REPOSITORY, LAYERS[number], self.take)
        for _ in range(100):
            await asyncio.sleep(0)


@pytest.fixture
async def node(monkeypatch):
    monkeypatch.setattr(in_step, "PAUSES_S", (0, 0, 0))
    monkeypatch.setattr(in_step, "KEEP_S", 0)
    node = Node()
    yield node
    await node.in_step.aclose()
    assert not node.kept


async def test_a_layer_that_a_neighbour_downloads_is_kept_until_the_runtime_requests_it(node):
    node.next_door = {2}
    await node.asks(0, 7)
    assert node.kept == {2}
    await node.asks(2)
    assert not node.kept


async def test_an_extra_layer_is_released_when_the_pull_ends_without_it(node):
    node.next_door = {0}
    await node.asks(1)
    assert node.kept == {0}
    node.coming.clear()
    await node.asks()
    assert not node.kept


@pytest.mark.parametrize("is_in_time", [True, False])
async def test_an_extra_layer_waits_while_the_runtime_downloads_another_image(node, monkeypatch, is_in_time):
    monkeypatch.setattr(in_step, "QUEUE_S_MAX", 600 * is_in_time)
    other = Repository("registry.test", "lib/other")
    node.in_step.expect(other, LAYERS[7:])
    node.in_step.asked(other, LAYERS[7], node.take)
    node.next_door = {0}
    await node.asks(1)
    node.coming = {7}
    await node.asks()
    assert node.kept == ({0} if is_in_time else set())
    node.coming.clear()
    await node.asks()
    assert not node.kept


async def test_a_runtime_that_requests_layers_in_order_causes_no_extra_download(node):
    node.next_door = set(range(8))
    await node.asks(0, 1, 2)
    assert not node.questions


async def test_the_number_of_extra_layers_per_image_is_limited(node):
    node.next_door = set(range(8))
    await node.asks(7)
    assert node.kept == set(range(LAYERS_MAX))


async def test_a_node_downloads_no_more_layers_than_it_has_upload_slots(node):
    node.next_door = set(range(8))
    await node.asks(1, 2, 7)
    assert node.kept == {0}


@pytest.mark.parametrize("next_door", [set(), {6}, None])
async def test_idle_or_silent_neighbours_cost_few_requests(node, next_door):
    node.next_door = next_door
    await node.asks(0, 1, 7)
    assert not node.kept
    assert node.questions == list(range(2, 2 + LAYERS_MAX)) * 3


@pytest.mark.parametrize(("giver", "chains"), [("", True), ("alice", False)])
async def test_a_node_that_is_alone_or_in_a_large_zone_polls_no_neighbour(node, giver, chains):
    node.giver, node.chains, node.next_door = giver, chains, {1}
    await node.asks(7)
    assert not node.questions
    assert not node.kept


@pytest.mark.parametrize("error", [UnavailableError("nobody gives it"), OSError("no descriptor is left")])
async def test_a_layer_that_cannot_be_fetched_is_left_to_the_runtime(node, error):
    node.next_door, node.error = {1}, error
    await node.asks(7)
    node.error = None
    await node.asks(2)
    assert node.questions.count(1) == 1
    assert not node.kept
