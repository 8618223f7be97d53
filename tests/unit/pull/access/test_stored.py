"""`StoredRepositories` alone: what it asks about and when, and what it records for an identity. Time is simulated."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from mirror.core.errors import RefusedError, UnavailableError
from mirror.core.oci import Repository
from mirror.p2p.cluster.grant_clients import ANY_IDENTITY
from mirror.pull.access.open_here import ABANDONED_S, REOPEN_S, STORED_S
from mirror.pull.access.stored import RETRY_S, REVIEW_S, StoredRepositories
from mirror.pull.policy import Authorize, Refused
from tests.unit.pull.access.credentialed_node import (
    APP,
    A,
    B,
    CredentialedNode,
    Provider,
    wall_clock,  # noqa: F401
)

pytestmark = [pytest.mark.simulated_time, pytest.mark.usefixtures("wall_clock")]

WHOLE = A, [B]
"""A check of the repository, which goes on to the second image if the first proves nothing."""
EACH = [(A, None), (B, None)]


class Holder(CredentialedNode):
    """A node that stores two images. Its `checks` get no answer, and `errors` are the answers to its identity."""

    def __init__(self, provider=None, **options):
        super().__init__(provider, **options)
        self.checks = []
        self.confirmed = []
        self.errors = {}
        self.workloads = []
        self.spread_s = 0
        self.is_checking = lambda _repository: False
        self.last_digest = lambda: B
        self.images = {APP: [A, B]}
        self.has_new_images = asyncio.Event()
        rng = SimpleNamespace(sample=lambda items, _count: items)
        parts = {"workload_images": lambda: self.workloads, "last_digest": lambda *_: self.last_digest()}
        self.stored = StoredRepositories(self, self, self.open, self, rng, **parts)

    async def spread(self):
        if self.spread_s:
            await asyncio.sleep(self.spread_s)

    async def check(self, request, further=None):
        self.checks.append((request.digest, further))

    async def confirm(self, request):
        self.confirmed.append(request.digest)
        if error := self.errors.get(request.digest):
            raise error

    def route(self, _request):
        return ()

    @asynccontextmanager
    async def running(self):
        task = asyncio.create_task(self.stored.run())
        await asyncio.sleep(1)
        yield
        assert not task.done()
        task.cancel()
        await asyncio.wait([task])

    async def run_for(self, seconds=3 * REVIEW_S):
        async with self.running():
            await asyncio.sleep(seconds)
        return self.checks


# The client without a password.


@pytest.mark.parametrize(
    ("history", "checks"),
    [
        ([], [WHOLE]),
        ([True], []),
        ([False], []),
        ([True, STORED_S], [WHOLE]),
        ([(A, True), True], []),
        ([True, False], EACH),
        ([True, False, ABANDONED_S, False], []),
        ([False, (A, True)], [(B, None), WHOLE]),
        ([False, (A, True), (B, True), REOPEN_S], [*EACH, WHOLE]),
        ([False, (B, False), REVIEW_S, (A, True)], [(B, None)]),
        ([False, (B, False), (A, True)], []),
        ([True, False, (A, False), (B, False), REVIEW_S], []),
    ],
)
async def test_a_holder_asks_once_about_what_has_no_recent_answer(history, checks):
    node = Holder()
    await node.hear(*history)
    assert await node.run_for() == checks


async def test_the_first_open_image_repeats_the_refusals_of_a_repository_that_was_public():
    node = Holder()
    await node.hear(True, False, (A, False), (B, False))
    async with node.running():
        await node.hear(2 * REVIEW_S, (A, True), REVIEW_S)
    assert node.checks == [(B, None)]


async def test_a_check_without_an_answer_is_repeated_later():
    assert await Holder().run_for(RETRY_S + 2 * REVIEW_S) == [WHOLE, WHOLE]


async def test_a_new_login_is_checked_although_the_repository_has_a_recent_refusal():
    node = Holder(login="new")
    await node.hear(False)
    assert await node.run_for() == [WHOLE]


@pytest.mark.parametrize("rules", [{"mirror": False}, {"authorize": Authorize.OPEN}])
async def test_a_repository_that_needs_no_grant_is_not_checked(rules):
    assert await Holder(**rules).run_for() == []


async def test_a_running_check_is_not_doubled():
    node = Holder()
    node.is_checking = lambda _repository: True
    assert await node.run_for() == []


async def test_a_round_begins_with_a_wait_so_that_one_node_can_answer_for_all():
    node = Holder()
    node.spread_s = 10
    async with node.running():
        await node.hear(True, node.spread_s)
    assert node.checks == []


async def test_a_round_lets_pulls_run_between_its_workloads_and_between_its_repositories():
    node = Holder(Provider())
    node.workloads = ["corp.test/one:v1", "corp.test/two:v1"]
    node.images[Repository(APP.registry, "other")] = [A]
    node.credentials.pool = None
    steps = []

    def step(*_):
        steps.append("round")
        asyncio.get_running_loop().call_soon(steps.append, "pull")

    node.last_digest = node.is_checking = step
    await node.run_for(0)
    assert steps == ["round", "pull"] * 4


# Images that only other nodes store.


async def test_the_first_wanted_image_of_a_repository_is_checked_at_once():
    node = Holder(Provider())
    node.images = {}
    async with node.running():
        node.workloads = [f"{APP.registry}/{APP.name}:v1"]
        node.stored.want(APP, A)
        node.stored.want(APP, B)
        await asyncio.sleep(1)
    assert node.checks == [(A, [])]


@pytest.mark.parametrize(("covers", "digest", "confirmed"), [(True, B, [B]), (False, B, []), (True, None, [])])
async def test_a_node_with_an_identity_asks_about_the_known_images_of_workloads(covers, digest, confirmed):
    node = Holder(Provider(covers=covers))
    node.images = {}
    node.workloads = [f"{APP.registry}/{APP.name}:v1"]
    node.last_digest = lambda: digest
    assert await node.run_for() == [(each, []) for each in confirmed]
    assert node.confirmed == confirmed


@pytest.mark.parametrize(("allows", "arrives"), [(False, True), (False, False), (True, True)])
async def test_a_refused_identity_is_checked_again_when_the_image_arrives(allows, arrives):
    node = Holder(Provider())
    node.images = {}
    await node.hear(allows, client=await node.identity())
    node.stored.want(APP, A)
    async with node.running():
        node.images = {APP: [A]} if arrives else {}
        await asyncio.sleep(3 * REVIEW_S)
    assert node.confirmed == ([A] if arrives and not allows else [])


async def test_an_image_may_arrive_before_the_pool_is_known():
    node = Holder(Provider())
    node.images = {}
    node.credentials.pool = None
    await node.hear(False, client=[ANY_IDENTITY])
    node.stored.want(APP, A)
    async with node.running():
        node.images = {APP: [A]}
        await asyncio.sleep(REVIEW_S)
    assert node.confirmed == []


# The cloud identity.


@pytest.mark.parametrize(
    ("errors", "rules", "confirmed", "answer"),
    [
        ({}, {}, [A], True),
        ({A: RefusedError(404)}, {}, [A, B], True),
        ({A: RefusedError(401)}, {}, [A], False),
        ({A: RefusedError(401)}, {"refused": Refused.KEEP}, [A], None),
        ({A: UnavailableError("down")}, {}, [A], None),
    ],
)
async def test_an_identity_gets_the_answer_for_the_first_image_that_exists(errors, rules, confirmed, answer):
    node = Holder(Provider(), **rules)
    node.errors = errors
    await node.run_for()
    assert (node.confirmed, await node.open.identity_answer(APP)) == (confirmed, answer)


@pytest.mark.parametrize(("age_s", "confirmed"), [(0, []), (STORED_S, [A])])
async def test_the_answer_for_an_identity_is_renewed_after_a_day(age_s, confirmed):
    node = Holder(Provider())
    await node.hear(True, age_s, client=await node.identity())
    await node.run_for()
    assert node.confirmed == confirmed


@pytest.mark.parametrize(("history", "confirmed"), [([True], []), ([False, (A, True)], [B])])
async def test_an_image_that_every_client_gets_proves_nothing_about_an_identity(history, confirmed):
    node = Holder(Provider())
    await node.hear(*history)
    await node.run_for()
    assert node.confirmed == confirmed


async def test_an_identity_gets_no_answer_while_its_provider_fails():
    node = Holder(Provider(None, cloud="ecr"))
    await node.run_for()
    assert (node.confirmed, await node.open.identity_answer(APP)) == ([], None)
