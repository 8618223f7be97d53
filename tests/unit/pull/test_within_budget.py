"""Beyond the memory budget, a download falls back to a registry that works, and otherwise waits its turn."""

import asyncio
import random
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from mirror.core.budget import BYTES_MAX, DOWNLOAD_BYTES, REGISTRY_BYTES, SPARE_BYTES
from mirror.core.content.source import read_all
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import ByteRange, Digest
from mirror.pull.oci_api.endpoints import ANSWER_S_MAX
from mirror.pull.within_budget import TURN_S, WAIT_S_MAX
from tests.support.fakes import BLOB, DATA, DIGEST, FakeRegistry
from tests.support.nodes import OPEN, cluster_in, run

PATH = f"/v2/lib/app/blobs/{DIGEST}?ns=registry.test"
DOWN = UnavailableError("the registry is down")


def play(tmp_path, registry, scene):
    """Run `scene(node, other, full)`. The share `full` has all of the first node's budget. No share may be left."""

    async def in_cluster():
        async with cluster_in(tmp_path, registry) as cluster:
            node, other = [await cluster.add(policy=OPEN) for _ in range(2)]
            with node.agent.budget.take(BYTES_MAX) as full:
                await scene(node, other, full)
        assert node.agent.budget.held_bytes == other.agent.budget.held_bytes == 0

    run(in_cluster())


def test_a_request_falls_back_to_a_registry_that_works(tmp_path):
    registry = FakeRegistry()

    async def scene(node, _other, _full):
        async with asyncio.timeout(TURN_S + 1):
            response = await node.get(PATH)
        assert response.status == 503
        assert b"no memory" in await response.read()
        assert registry.given == 0

    play(tmp_path, registry, scene)


def test_a_request_whose_turn_comes_soon_is_served(tmp_path):
    async def scene(node, _other, full):
        asyncio.get_running_loop().call_later(TURN_S / 2, full.release)
        assert await (await node.get(PATH)).read() == DATA

    play(tmp_path, FakeRegistry(), scene)


@pytest.mark.parametrize("start", [0, 1000])
@pytest.mark.parametrize("first_byte_s", [0.01, 3600], ids=["fails", "hangs"])
def test_in_an_outage_a_response_begins_and_waits_beyond_the_time_for_headers(tmp_path, start, first_byte_s):
    async def scene(node, other, full):
        other.hold(BLOB.repository, DATA)
        response = await node.get(PATH, {"Range": f"bytes={start}-"})
        assert response.status == 206
        reading = asyncio.create_task(response.read())
        await asyncio.sleep(4 * ANSWER_S_MAX)
        assert (response.came, node.agent.budget.held_bytes) == (0, BYTES_MAX)
        full.release()
        assert await reading == DATA[start:]

    play(tmp_path, FakeRegistry(failure=DOWN, first_byte_s=first_byte_s), scene)


def test_podman_waits_although_the_registry_works(tmp_path):
    async def scene(node, _other, full):
        content = await node.source.open(replace(BLOB, all_or_nothing=True))
        asyncio.get_running_loop().call_later(60, full.release)
        assert await read_all(content.body, len(DATA)) == DATA

    play(tmp_path, FakeRegistry(), scene)


@pytest.mark.parametrize("cause", ["no turn", "no source", "another size", "closed"])
def test_a_waiting_body_that_cannot_be_served_ends_early(tmp_path, cause):
    registry = FakeRegistry()

    async def scene(node, _other, full):
        content = await node.source.open(replace(BLOB, all_or_nothing=True))
        reading = asyncio.create_task(read_all(content.body, len(DATA)))
        await asyncio.sleep(1)
        if cause == "no source":
            registry.failure = NotFoundError("deleted")
        elif cause == "another size":
            registry.data = DATA[:-1]
        elif cause == "closed":
            await content.body.aclose()
        if cause != "no turn":
            full.release()
        async with asyncio.timeout(WAIT_S_MAX):
            with pytest.raises(UnavailableError):
                await reading

    play(tmp_path, registry, scene)


def test_a_stored_blob_and_a_running_transfer_need_no_turn(tmp_path):
    async def scene(node, _other, full):
        stored = replace(BLOB, reference=node.hold(BLOB.repository, b"a layer"))
        assert await read_all((await node.source.open(stored)).body, 7) == b"a layer"
        full.release()
        first = await node.source.open(BLOB)
        with node.agent.budget.take(BYTES_MAX):
            second = await node.source.open(BLOB.in_part(ByteRange.starting_at(5)))
            assert await read_all(second.body, len(DATA)) == DATA[5:]
        await first.body.aclose()

    play(tmp_path, FakeRegistry(), scene)


def test_a_client_that_stalls_on_a_finished_transfer_holds_no_share(tmp_path):
    async def scene(node, _other, full):
        full.release()
        response = await node.get(PATH)
        await asyncio.sleep(10)
        assert node.agent.budget.held_bytes == 0
        await response.aclose()

    play(tmp_path, FakeRegistry(), scene)


def test_a_relay_holds_a_share_and_streams_a_small_blob_if_memory_is_short(tmp_path):
    data = DATA[:4_000_000]
    registry = FakeRegistry(failure=DOWN)

    async def scene(node, other, full):
        full.resize(SPARE_BYTES)
        request = replace(BLOB, reference=other.hold(BLOB.repository, data), range=ByteRange(0, len(data) - 1))
        peers = node.sources.peers
        peers.open = AsyncMock(wraps=peers.open)
        content = await node.source.open(request)
        assert node.agent.budget.held_bytes == SPARE_BYTES + DOWNLOAD_BYTES
        assert await read_all(content.body, len(data)) == data
        assert peers.open.call_args.args[0].saves_memory

    play(tmp_path, registry, scene)


def test_two_nodes_with_one_turn_each_do_not_wait_for_each_other(tmp_path):
    layers = [random.Random(number).randbytes(2_000_000) for number in range(4)]
    registry = FakeRegistry(objects={Digest.of(each): each for each in layers}, chunk_s=0.5)

    async def pull(node, data):
        content = await node.source.open(replace(BLOB, reference=Digest.of(data), all_or_nothing=True))
        assert await read_all(content.body, len(data)) == data

    async def scene(node, other, full):
        full.resize(REGISTRY_BYTES - 1)
        with other.agent.budget.take(REGISTRY_BYTES - 1):
            async with asyncio.timeout(WAIT_S_MAX / 2), asyncio.TaskGroup() as pulls:
                for first, last in zip(layers, reversed(layers), strict=True):
                    pulls.create_task(pull(node, first))
                    pulls.create_task(pull(other, last))

    play(tmp_path, registry, scene)
