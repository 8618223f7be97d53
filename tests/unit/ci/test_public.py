"""The mirror port's rules over days, with a registry whose answers and a clock that the test sets."""

import asyncio

import pytest

from gossip import Config, Node
from mirror.ci import proofs, public
from mirror.ci.proofs import DAY_S, DAYS_MAX, Proofs
from mirror.ci.public import PublicSource
from mirror.ci.tokens import Tokens
from mirror.core.content.source import Request
from mirror.core.errors import NotFoundError, OverQuotaError, RefusedError, UnavailableError
from mirror.core.oci import Descriptor, Digest, Kind, Repository, Tag
from tests.unit.p2p.cluster.fake_node import FakeNode


def blob(data: bytes = b"layer", name: str = "library/base") -> Request:
    return Request(Repository("docker.io", name), Kind.BLOB, Digest.of(data), authorization="Basic c2VjcmV0")


class World:
    """A cluster that has every object, and its registry."""

    def __init__(self, anonymous=None, allows=lambda *_: True) -> None:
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
            anonymous=anonymous or Tokens(None),
            allows=allows,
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


async def test_a_registry_that_is_not_mirrored_for_jobs_is_neither_asked_nor_served() -> None:
    world = World(allows=lambda *_: False)
    with pytest.raises(NotFoundError, match="job_registries"):
        await world.source.resolve(blob())
    assert not world.asked + world.served


async def test_the_registry_is_asked_with_the_anonymous_token_that_a_download_has_fetched() -> None:
    async def fetch_token(*_) -> str:
        return "anybody"

    async def download(request: Request) -> None:
        if request.authorization is None:
            raise RefusedError(401, (("WWW-Authenticate", 'Bearer realm="https://registry.test/token"'),), b"")

    tokens = Tokens(fetch_token)
    await tokens.ask(download, blob())
    world = World(anonymous=tokens)
    await world.source.resolve(blob())
    assert [each.authorization for each in world.asked] == ["Bearer anybody"]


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


async def test_a_tag_is_proven_and_served_by_its_digest() -> None:
    async def resolve_tag(_request, _log_in) -> Descriptor:
        return Descriptor("m/t", blob().digest, 5)

    world = World()
    world.source._resolve_tag = resolve_tag
    await world.source.resolve(Request(blob().repository, Kind.MANIFEST, Tag("v1")))
    assert [each.reference for each in world.asked + world.served] == [blob().digest] * 2


async def test_a_job_gets_no_challenge_when_the_download_of_a_public_object_is_refused() -> None:
    async def refuse(_request) -> None:
        raise RefusedError(401, (("WWW-Authenticate", 'Basic realm="registry"'),))

    world = World()
    world.open = refuse
    with pytest.raises(NotFoundError):
        await world.source.open(blob())


class Member(FakeNode):
    """A fake node that sees the keys of one other member."""

    def __init__(self, other: FakeNode) -> None:
        super().__init__()
        self.other = other

    def holds(self, key: bytes) -> bool:
        return key in self.keys

    def holders(self, key: bytes, limit: int) -> list:
        return super().holders(key, limit) if key in self.other.keys else []


def test_another_agents_proof_is_valid_here_and_outlives_that_agent() -> None:
    other = FakeNode()
    Proofs(other).add(blob(), 30 * DAY_S)
    known = Proofs(Member(other))
    assert known.age_days(blob(), 31 * DAY_S) == 1
    other.keys.clear()
    assert known.age_days(blob(), 32 * DAY_S) == 2


def test_a_renewed_proof_replaces_the_older_one_in_gossip() -> None:
    node = FakeNode()
    known = Proofs(node)
    for day in (30, 31):
        known.add(blob(), day * DAY_S)
    assert len(node.keys) == 1
