"""Which grants a single node advertises, and how much work that takes."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from gossip import Config
from mirror.p2p.cluster import grant_sharing
from mirror.p2p.cluster.grant_sharing import GrantSharing
from mirror.p2p.cluster.grant_table import Grant, GrantTable
from mirror.p2p.cluster.keys import REPOSITORY_ID_BYTES
from tests.support.fake_edges import FakeGossip

pytestmark = pytest.mark.simulated_time

LASTING = [Grant(bytes([number]) * REPOSITORY_ID_BYTES, b"a" * 16, 1, allows=True) for number in range(1, 8)]
TOKENS = [Grant(b"t" * REPOSITORY_ID_BYTES, bytes([number]) * 16, number, allows=True) for number in range(1, 5)]


class Member:
    """A node that has learned `grants` from members that have left."""

    def __init__(self, grants):
        self.grants = grants
        self.node = FakeGossip(Config("node"), [])
        self.node.holders = Mock(wraps=self.node.holders)
        self.table = GrantTable(lambda _identity: True)
        self.table.rank = Mock(wraps=self.table.rank)
        self.sharing = GrantSharing(self.node, self.table, SimpleNamespace(random=lambda: 0.5))
        for grant in grants:
            self.table.merge(grant)
            self.sharing.offer(grant)

    def advertised(self):
        return [each for each in self.grants if self.node.holds(each.key)]


async def test_a_busy_cluster_shares_lasting_grants_and_then_the_newest_tokens(monkeypatch):
    monkeypatch.setattr(grant_sharing, "SHARED_MAX", 2)
    member = Member([LASTING[0], *TOKENS])
    await member.sharing.review()
    await member.sharing.adopt()
    assert member.advertised() == [LASTING[0], TOKENS[-1]]


async def test_a_nodes_own_answer_outlasts_one_review_so_that_all_members_learn_it(monkeypatch):
    monkeypatch.setattr(grant_sharing, "SHARED_MAX", 1)
    member = Member(TOKENS)
    member.sharing.publish(TOKENS[0])
    for expected in [TOKENS[0]], []:
        await member.sharing.review()
        assert member.advertised() == expected


async def test_a_grant_that_is_replaced_during_an_adoption_is_skipped(monkeypatch):
    monkeypatch.setattr(grant_sharing, "STEP_KEYS", 2)
    member = Member(LASTING[:4])
    asyncio.get_running_loop().call_soon(member.sharing.forget, LASTING[2].key)
    await member.sharing.adopt()
    assert member.advertised() == [*LASTING[:2], LASTING[3]]


@pytest.mark.parametrize("work", [GrantSharing.review, GrantSharing.adopt])
async def test_other_tasks_run_after_each_step_of_keys(monkeypatch, work):
    monkeypatch.setattr(grant_sharing, "STEP_KEYS", 3)
    member = Member(LASTING)
    task = asyncio.create_task(work(member.sharing))
    handled = []
    while not task.done():
        await asyncio.sleep(0)
        handled.append(member.node.holders.call_count)
    assert handled == [3, 6, 7]


async def test_a_full_node_ranks_its_keys_only_once_for_all_grants_that_do_not_fit(monkeypatch):
    monkeypatch.setattr(grant_sharing, "GRANT_KEYS_MAX", 2)
    member = Member(LASTING)
    await member.sharing.adopt()
    assert member.advertised() == LASTING[:2]
    assert member.table.rank.call_count == len(LASTING) + 2


async def test_a_grant_that_the_node_advertises_is_not_ranked_for_adoption():
    member = Member(LASTING[:1])
    member.sharing.publish(LASTING[0])
    await member.sharing.review()
    await member.sharing.adopt()
    assert not member.table.rank.called
