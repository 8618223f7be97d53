"""The mirror port's rules over days, with a registry whose answers and a clock that the test sets."""

from __future__ import annotations

import asyncio

import pytest

from gossip import Config, Node
from mirror.ci import proofs, public
from mirror.ci.proofs import DAY_S, DAYS_MAX, Proofs
from mirror.ci.public import PublicSource
from mirror.ci.tokens import Tokens
from mirror.core.content.source import Request
from mirror.core.errors import NotFoundError, OverQuotaError, RefusedError, UnavailableError
from mirror.core.oci import Descriptor, Digest, Kind, Repository


def blob(data: bytes = b"layer", name: str = "library/base") -> Request:
    return Request(Repository("docker.io", name), Kind.BLOB, Digest.of(data), authorization="Basic c2VjcmV0")


class World:
    """A cluster that has every object, and its registry."""

    def __init__(self) -> None:
        self.now, self.failure, self.answers = 1000.0 * DAY_S, None, asyncio.Event()
        self.answers.set()
        self.asked: list[Request] = []
        self.served: list[Request] = []
        node = Node(Config(name="jobs"))
        self.source = PublicSource(
            self,
            self,
            self,
            Proofs(node),
            anonymous=Tokens(None),
            allows=lambda *_: True,
            clock=lambda: self.now,
        )

    async def resolve(self, request: Request) -> Descriptor:
        self.served.append(request)
        return Descriptor("application/octet-stream", request.digest, 5)

    async def authorize(self, request: Request) -> None:
        self.asked.append(request)
        await self.answers.wait()
        if self.failure:
            raise self.failure


async def test_the_registry_is_asked_once_a_day_and_never_with_the_clients_login() -> None:
    world = World()
    for days in (1, 2):
        await asyncio.gather(*(world.source.resolve(blob()) for _ in range(100)))
        await world.source.resolve(blob())
        assert len(world.asked) == days
        world.now += DAY_S
    assert {each.authorization for each in world.asked + world.served} == {None}
    assert all(each.all_or_nothing for each in world.served), "no commit follows, which must not make a peer suspect"


async def test_only_confirmed_objects_may_be_fetched_with_the_agents_login() -> None:
    world = World()
    await world.source.resolve(blob())
    assert [each.confirmed_public for each in world.asked + world.served] == [False, True]


async def test_jobs_share_the_description_of_a_blob() -> None:
    world = World()
    for _ in range(2):
        await asyncio.gather(*(world.source.resolve(blob()) for _ in range(40)))
    assert len(world.served) == 1


async def test_a_proof_covers_a_week_of_outage_and_only_its_own_object() -> None:
    world = World()
    await world.source.resolve(blob())
    world.failure = OverQuotaError("429")
    for other in (blob(b"private"), blob(name="someone/else")):
        with pytest.raises(UnavailableError, match="toomanyrequests"):
            await world.source.resolve(other)
    for _ in range(DAYS_MAX):
        world.now += DAY_S
        await world.source.resolve(blob())
    world.now += DAY_S
    with pytest.raises(UnavailableError):
        await world.source.resolve(blob())


async def test_an_object_that_became_private_is_not_found_the_next_day() -> None:
    world = World()
    await world.source.resolve(blob())
    world.now, world.failure = world.now + DAY_S, RefusedError(401)
    with pytest.raises(NotFoundError):
        await world.source.resolve(blob())


async def test_a_hanging_registry_does_not_hold_up_an_object_that_was_public(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(public, "RENEWAL_S_MAX", 0.01)
    world = World()
    await world.source.resolve(blob())
    world.now += DAY_S
    world.answers.clear()
    assert (await world.source.resolve(blob())).size == 5
    world.answers.set()
    await world.source.resolve(blob())


async def test_the_least_recently_used_proof_goes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proofs, "PROOFS_MAX", 2)
    known, (one, two, three) = Proofs(Node(Config(name="jobs"))), map(blob, (b"1", b"2", b"3"))
    known.add(one, 30 * DAY_S)
    known.add(two, 30 * DAY_S)
    assert known.age_days(one, 31 * DAY_S) == 1
    known.add(three, 31 * DAY_S)
    assert [known.age_days(each, 31 * DAY_S) for each in (one, two, three)] == [1, None, 0]
