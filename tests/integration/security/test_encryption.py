"""What a machine on the nodes' network learns from their transfers, also during an update and a rollback."""

import asyncio
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING

import pytest

from tests.integration.agents import PEER_PORT, ROOT, Agent, all_met, all_see_image, start_agents
from tests.lab.recorder import Recorder, shows
from tests.lifecycle.versions import V0_16, source

if TYPE_CHECKING:
    from tests.lab import Lab

LAYER_BYTES = 9_000_000
NAME = b"payroll/ledger"


class Transfer:
    """A new image that one node pulls from the registry, and another one then gets from the first."""

    numbers = count()

    async def run(self, registry, holder: Agent, other: Agent) -> Transfer:
        image = await registry.publish(f"{NAME.decode()}{next(self.numbers)}:v1", [LAYER_BYTES])
        await holder.node.pull(image.name)
        await all_see_image([other], image, holder.node.name, only=False)
        recorder = Recorder(other.node, holder.node, PEER_PORT)
        try:
            await other.node.pull(image.name)
        finally:
            recorder.stop()
        assert sum(map(len, recorder.responses)) > LAYER_BYTES // 2, "the layer came from the other node"
        self.requests, self._holder = recorder.requests, holder
        self._streams = recorder.requests + recorder.responses
        self._objects = [(image.layout / "blobs/sha256" / each.hex).read_bytes() for each in image.objects()]
        self._layer = max(self._objects, key=len)
        return self

    def is_readable(self) -> bool:
        """Whether the recording has the image's name, or a part of any of its objects."""
        return any(NAME in each for each in self._streams) or any(shows(self._streams, each) for each in self._objects)

    async def can_be_repeated(self) -> bool:
        """Whether a machine outside the cluster gets the layer by sending the recorded requests again."""
        return shows(await asyncio.gather(*map(self._repeat, self.requests)), self._layer)

    async def _repeat(self, request: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(self._holder.node.address, PEER_PORT)
        writer.write(request)
        received = bytearray()
        with suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(3):
                while len(received) < LAYER_BYTES and (chunk := await reader.read(1 << 20)):
                    received += chunk
        writer.transport.abort()
        return bytes(received)


async def test_a_recording_shows_no_image_and_its_requests_cannot_be_repeated(lab: Lab) -> None:
    registry = await lab.add_registry()
    one, two = await start_agents(await lab.add_nodes(2), registry)
    transfer = await Transfer().run(registry, one, two)
    assert not transfer.is_readable()
    assert not await transfer.can_be_repeated()


async def test_a_node_with_encryption_off_exposes_only_what_it_serves(lab: Lab) -> None:
    """The first half also shows that the recorder and the replay can succeed."""
    registry = await lab.add_registry()
    first, second = await lab.add_nodes(2)
    [default] = await start_agents([first], registry)
    off = Agent(second, first.address, [registry], ("--encrypt", "false"))
    await off.start()
    await off.configure_containerd()
    await all_met([default, off])
    exposed = await Transfer().run(registry, off, default)
    assert exposed.is_readable()
    assert await exposed.can_be_repeated()
    assert not (await Transfer().run(registry, default, off)).is_readable()
    assert f"these members do not: {second.name}." in await default.command("status")


@pytest.mark.release
async def test_nodes_share_layers_encrypted_during_an_update_and_a_rollback(lab: Lab, tmp_path) -> None:
    old, registry = source(V0_16, tmp_path), await lab.add_registry()
    one, two = agents = await start_agents(await lab.add_nodes(2), registry, code=old)

    async def restart(agent: Agent, code) -> None:
        await agent.update(code)
        await all_met(agents)

    for agent, code in ((one, ROOT), (two, ROOT), (two, old)):
        await restart(agent, code)
        for holder, other in ((one, two), (two, one)):
            assert not (await Transfer().run(registry, holder, other)).is_readable()
