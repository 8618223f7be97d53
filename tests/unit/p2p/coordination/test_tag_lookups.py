"""Nodes resolve a tag together. The tests run in simulated time, with real coordinators."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

import pytest

from mirror.core.content.source import Request
from mirror.core.errors import OverQuotaError, RefusedError, UnavailableError
from mirror.p2p.coordination.claims import YOUNG_S
from mirror.p2p.coordination.leases import CONTEST_S, PATIENCE_S, RENEWED_S
from mirror.p2p.coordination.plan import TIMING
from mirror.p2p.coordination.tag_lookups import KNOWN_HOLD_S, ResolvedTag
from mirror.pull.policy import TAG_MOMENT_S
from tests.support.simulated_time import run
from tests.unit.p2p.coordination.resolving_zone import CHALLENGE, MEANT, NAMES, V1, Registry, Zone
from tests.unit.p2p.peers.starvation import starve


def play(registry: Registry, scene: Callable[[Zone], Coroutine[Any, Any, None]]) -> None:
    async def in_zone() -> None:
        zone = Zone(registry)
        await asyncio.sleep(2 * YOUNG_S)
        await scene(zone)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    run(in_zone())


def test_each_node_without_credentials_gets_its_challenge_at_once() -> None:
    async def scene(zone: Zone) -> None:
        told = await asyncio.gather(*(zone.ask(name) for name in NAMES))
        assert all(isinstance(answer, RefusedError) and answer.headers == CHALLENGE for answer, _ in told)
        assert max(seconds for _, seconds in told) < 5 * zone.registry.answer_s

    play(Registry(private=True), scene)


def test_nodes_whose_credentials_are_refused_do_not_wait_for_each_other() -> None:
    async def scene(zone: Zone) -> None:
        told = await asyncio.gather(*(zone.ask(name, with_token(name)) for name in NAMES))
        assert all(isinstance(answer, RefusedError) for answer, _ in told)
        assert max(seconds for _, seconds in told) < 5 * zone.registry.answer_s

    play(Registry(forbidden=True), scene)


@pytest.mark.slow
@pytest.mark.parametrize("answer_s", [0.1, 3.5, 9.0])
def test_a_registry_is_asked_once_however_long_it_takes(answer_s: float) -> None:
    async def scene(zone: Zone) -> None:
        told = await asyncio.gather(*(zone.ask(name, with_token(name)) for name in NAMES))
        assert {answer for answer, _ in told} == {MEANT}
        assert len(zone.registry.asked) == 1
        assert max(seconds for _, seconds in told) < answer_s + 1.5 * TIMING.pause_s_max + 0.1

    play(Registry(answer_s), scene)


def test_for_a_known_tag_a_node_asks_itself_when_its_leader_is_slow() -> None:
    async def scene(zone: Zone) -> None:
        zone.is_known = True
        leading = asyncio.create_task(zone.ask("node00"))
        await asyncio.sleep(0.5)
        zone.registry.answer_s = 0.1
        answer, seconds = await zone.ask("node01")
        assert answer == MEANT
        assert seconds < KNOWN_HOLD_S + 1
        assert not leading.done()

    play(Registry(answer_s=9), scene)


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize("failure", [UnavailableError("refused"), OverQuotaError("429", 60)])
def test_the_failures_of_other_nodes_decide_nothing(failure, is_known) -> None:
    async def scene(zone: Zone) -> None:
        zone.is_known = is_known
        for name in NAMES[:2]:
            assert isinstance((await zone.ask(name))[0], UnavailableError)
        zone.registry.failure = None
        assert (await zone.ask(NAMES[2]))[0] == MEANT

    play(Registry(failure=failure), scene)


@pytest.mark.slow
def test_the_leader_waits_out_a_short_backoff_for_an_unknown_tag_and_shares_the_answer() -> None:
    async def scene(zone: Zone) -> None:
        asyncio.get_running_loop().call_later(3, setattr, zone.registry, "failure", None)
        answers = await asyncio.gather(*(zone.ask(name) for name in NAMES))
        assert ({answer for answer, _ in answers}, len(zone.registry.asked)) == ({MEANT}, 2)

    play(Registry(failure=OverQuotaError("429", 4)), scene)


@pytest.mark.slow
def test_another_node_asks_if_the_leader_does_not_renew() -> None:
    async def scene(zone: Zone) -> None:
        leading = asyncio.create_task(zone.ask("node00"))
        await asyncio.sleep(0.1)
        zone.mute.add("node00")
        zone.registry.answer_s = 0.1
        told = await asyncio.gather(*(zone.ask(name) for name in NAMES[1:]))
        assert {answer for answer, _ in told} == {MEANT}
        assert len(zone.registry.asked) == 2
        assert max(seconds for _, seconds in told) < RENEWED_S + 2 * CONTEST_S + 3 * TIMING.pause_s_max
        leading.cancel()

    play(Registry(answer_s=60.0), scene)


@pytest.mark.slow
def test_nodes_that_waited_too_long_ask_for_themselves_a_few_at_a_time() -> None:
    async def scene(zone: Zone) -> None:
        leading = asyncio.create_task(zone.ask("node00"))
        await asyncio.sleep(0.1)
        zone.registry.answer_s = 0.1
        told = await asyncio.gather(*(zone.ask(name) for name in NAMES[1:]))
        assert {answer for answer, _ in told} == {MEANT}
        assert all(PATIENCE_S <= seconds <= TIMING.hold_s + 1 for _, seconds in told)
        assert sum(seconds < PATIENCE_S + 1 for _, seconds in told) == 1
        leading.cancel()

    play(Registry(answer_s=60.0), scene)


def test_an_anonymous_client_does_not_get_the_answer_of_clients_with_credentials() -> None:
    async def scene(zone: Zone) -> None:
        told = await asyncio.gather(zone.ask("node00", with_token("ann")), zone.ask("node01", with_token("bob")))
        assert [answer for answer, _ in told] == [MEANT, MEANT]
        assert isinstance((await zone.ask("node02"))[0], RefusedError)
        assert zone.registry.asked == ["Bearer ann", None]

    play(Registry(private=True), scene)


@pytest.mark.slow
def test_waiting_nodes_poll_the_coordinator_ever_less_often_and_at_different_times() -> None:
    async def scene(zone: Zone) -> None:
        await asyncio.gather(*(zone.ask(name) for name in NAMES))
        claims = Counter(member for _, member in zone.claimed)
        assert max(claims.values()) <= 20
        late = Counter(round(at, 2) for at, _ in zone.claimed if at > 2 * YOUNG_S + 1)
        assert max(late.values()) < len(NAMES) / 2

    play(Registry(answer_s=3.5), scene)


def test_a_shared_answer_has_its_age_and_expires_by_the_policy() -> None:
    async def scene(zone: Zone) -> None:
        await zone.ask("node00")
        said_at = asyncio.get_running_loop().time()
        for name, rest_s in (("node01", 0.5), ("node02", 1.5)):
            await asyncio.sleep(rest_s)
            told = await zone.tags(name).meaning(V1, 3.0, 0)
            age_s = asyncio.get_running_loop().time() - said_at
            assert told.descriptor == MEANT
            assert told.age_s == pytest.approx(age_s, abs=0.01)
        assert len(zone.registry.asked) == 1
        assert await zone.tags("node03").meaning(V1, TAG_MOMENT_S, 0) == ResolvedTag(MEANT, 0.0)
        assert len(zone.registry.asked) == 2

    play(Registry(), scene)


def test_a_node_that_knows_of_an_invalidation_gets_no_earlier_answer() -> None:
    async def scene(zone: Zone) -> None:
        await zone.ask("node00")
        for name in ("node01", "node02"):
            await zone.tags(name).meaning(V1, 3.0, 7)
            assert len(zone.registry.asked) == 2, "one more request for all nodes that know of it"

    play(Registry(), scene)


def test_a_lagging_node_waits_for_silent_coordinators_no_longer_than_for_a_blob() -> None:
    async def scene(zone: Zone) -> None:
        zone.silent = set(NAMES)
        starve(0.1)
        answer, took_s = await zone.ask("node00")
        assert answer == MEANT
        assert took_s < TIMING.hold_s + 2

    play(Registry(), scene)


def with_token(name: str) -> Request:
    """The request of a runtime that has its own token."""
    return replace(V1, authorization=f"Bearer {name}")
