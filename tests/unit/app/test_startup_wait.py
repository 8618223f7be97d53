"""The wait for the members' keys, with real gossip nodes."""

import asyncio
from dataclasses import replace

import pytest

from gossip import Node
from gossip.protocol.owner_sets import OwnerSets
from mirror.app import lifecycle
from tests.integration.gossip.nodes import configs
from tests.waiting import HANG_S, until

pytestmark = pytest.mark.slow


async def test_a_lone_agent_waits_for_no_keys(monkeypatch):
    monkeypatch.setattr(lifecycle, "KEYS_WAIT_S_MAX", None)
    async with Node(*configs(1)) as node, asyncio.timeout(HANG_S):
        await lifecycle.wait_for_rules(node)
        assert not node.members()


async def test_a_dead_member_and_one_without_keys_hold_no_agent_back(monkeypatch):
    monkeypatch.setattr(lifecycle, "RULES_WAIT_S_MAX", None)
    monkeypatch.setattr(lifecycle, "KEYS_WAIT_S_MAX", None)
    first, second, third = configs(3)
    async with Node(first) as seed:
        async with Node(second) as dead:
            dead.add(b"key")
            await seed.wait_for_holder(b"key", HANG_S)
            monkeypatch.setattr(dead, "_perform", lambda *_: None)  # it never says that it leaves
        async with Node(replace(third, seeds=second.seeds)) as node, asyncio.timeout(HANG_S):
            await lifecycle.wait_for_rules(node)
            assert node.member(first.name)


async def test_an_agent_starts_although_keys_never_arrive(monkeypatch):
    monkeypatch.setattr(OwnerSets, "_accepts", lambda *_: False)
    first, second = configs(2)
    async with Node(first), Node(second) as node, asyncio.timeout(HANG_S):
        await until(node.members)
        await lifecycle.wait_for_rules(node)
        assert node.awaits_keys_of(first.name)
