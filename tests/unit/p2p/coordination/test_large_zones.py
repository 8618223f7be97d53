"""Hundreds of nodes claim at the same moment, and each coordinator answers one question after the other."""

import asyncio
from collections import Counter, defaultdict

import pytest

from mirror.core.errors import RefusedError
from mirror.p2p.coordination import tag_lookups
from mirror.p2p.coordination.claims import YOUNG_S
from mirror.p2p.coordination.messages import Lead
from mirror.p2p.peers.connection import UnreachableError
from tests.support.fakes import FakeCluster
from tests.support.herds import paths_of
from tests.support.simulated_time import run
from tests.unit.p2p.coordination.desk import CLAIM
from tests.unit.p2p.coordination.resolving_zone import MEANT, V1, Registry, Zone

NAMES = tuple(f"node{number}" for number in range(300))
CONNECTION_S, QUESTION_S = 0.0025, 0.0005
"""A coordinator's CPU time for a new connection and for a question."""


class LargeZone(Zone):
    def __init__(self, registry):
        FakeCluster.__init__(self, NAMES)
        self.registry, self.is_known = registry, False
        self.callers, self._cores = defaultdict(set), defaultdict(asyncio.Lock)

    def node(self, name):
        node = super().node(name)
        ask = node.ask

        async def queued(coordinator, payload, timeout_s):
            async with self._cores[coordinator]:
                await asyncio.sleep(QUESTION_S + CONNECTION_S * (name not in self.callers[coordinator]))
                self.callers[coordinator].add(name)
            return await ask(coordinator, payload, timeout_s)

        node.ask = queued
        return node


def play(scene, **registry):
    async def in_zone():
        zone = LargeZone(Registry(**registry))
        await asyncio.sleep(2 * YOUNG_S)
        await scene(zone)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    run(in_zone())


@pytest.mark.slow
def test_a_queue_at_the_coordinator_sends_no_node_to_the_fallbacks():
    async def scene(zone):
        verdicts = await asyncio.gather(*(zone.claims_of(name).claim(CLAIM) for name in NAMES))
        assert Counter(verdicts)[Lead()] == len(zone.callers) == 1

    play(scene)


@pytest.mark.parametrize(("accepts_connections", "seconds_max"), [(False, 1), (True, 2)])
def test_a_dead_coordinator_delays_a_claim_only_briefly(accepts_connections, seconds_max):
    async def scene(zone):
        async def connect(name, _size, connect_s):
            if name in zone.silent and not accepts_connections:
                await asyncio.sleep(connect_s)
                raise UnreachableError("no connection")

        roster, paths = zone.roster("node0"), paths_of(connect)
        zone.silent.add(roster.in_cluster(CLAIM.object.encode())[0])
        claims = zone.claims_of("node0", paths=paths)
        async with asyncio.timeout(seconds_max):
            assert await claims.claim(CLAIM) == Lead()

    play(scene)


@pytest.mark.slow
def test_a_tag_is_resolved_once_although_no_coordinator_hears_from_most_nodes():
    async def scene(zone):
        answers = await asyncio.gather(*map(zone.ask, NAMES))
        assert ({answer for answer, _ in answers}, len(zone.registry.asked)) == ({MEANT}, 1)
        assert max(map(len, zone.callers.values())) < len(NAMES) / 2

    play(scene)


@pytest.mark.slow
def test_after_a_refusal_no_node_waits_for_the_attempt_of_its_groups_leader():
    async def scene(zone):
        answers = await asyncio.gather(*map(zone.ask, NAMES))
        assert all(isinstance(answer, RefusedError) for answer, _ in answers)
        assert max(seconds for _, seconds in answers) < 3 * zone.registry.answer_s

    play(scene, private=True, answer_s=2)


def test_the_answer_of_an_agent_without_groups_reaches_each_group_with_its_true_age(monkeypatch):
    async def scene(zone):
        clock = asyncio.get_running_loop().time
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(tag_lookups, "GROUP_NODES", len(NAMES))
            await zone.ask(NAMES[0])
        resolved_at = clock()
        await asyncio.sleep(1)
        for name in NAMES[1:30]:
            resolved = await zone.tags(name).meaning(V1, 4.0, 0)
            assert resolved.age_s == pytest.approx(clock() - resolved_at, abs=0.02)
        assert len(zone.registry.asked) == 1

    play(scene)


def test_a_cancelled_leader_frees_both_of_its_leases():
    async def scene(zone):
        leading = asyncio.create_task(zone.ask(NAMES[0]))
        await asyncio.sleep(0.05)
        leading.cancel()
        answers = await asyncio.gather(*map(zone.ask, NAMES[1:30]))
        assert all(answer == MEANT and seconds < 2 for answer, seconds in answers)

    play(scene)
