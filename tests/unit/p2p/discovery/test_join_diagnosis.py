"""The reason why an agent is alone is logged again for as long as it is so."""

from __future__ import annotations

import asyncio

import pytest

from gossip import Config, Node
from mirror.p2p.discovery import join_diagnosis as joining
from mirror.p2p.discovery.join_diagnosis import Joining, seed_places
from tests.ports import free_port


async def test_the_same_reason_is_repeated_now_and_then(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name, value in {"LOOK_S": 0.01, "ALONE_S": 0.0, "AGAIN_S": 0.0, "TRY_S": 0.1, "REPEAT_S": 0.5}.items():
        monkeypatch.setattr(joining, name, value)
    seed = f"127.0.0.1:{free_port()}"
    async with Node(Config(name="a", publish_port=free_port(), router_port=free_port())) as node:
        watching = asyncio.create_task(Joining(node, lambda: [seed], None).watch())
        async with asyncio.timeout(30):
            while len(caplog.messages) < 2:
                await asyncio.sleep(0.05)
        watching.cancel()
    assert set(caplog.messages) == {
        f"this agent is alone: {seed} does not answer: no agent runs there, or the port is closed"
    }


async def test_pages_and_this_agent_itself_are_no_places_to_try() -> None:
    seeds = ["https://example.com/seeds", "lease:a", "127.0.0.1:29993", "127.0.0.1:29994"]
    assert await seed_places(seeds, ("127.0.0.1", 29993)) == [("127.0.0.1", 29994)]
