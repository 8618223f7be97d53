"""`PublicRepositories` alone: when it asks the registry, and what it publishes. Time is simulated."""

import asyncio
import base64
import time
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from gossip import Config
from mirror.core.errors import RefusedError, UnavailableError
from mirror.core.oci import Digest, Repository, Tag
from mirror.core.registry_state import RegistryState
from mirror.p2p.cluster.grant_clients import ANYBODY
from mirror.p2p.cluster.grants import RENEWAL_S
from mirror.p2p.cluster.keys import content_key
from mirror.p2p.cluster.links import Links
from mirror.pull.access import public as module
from mirror.pull.access.anonymous import Finding
from mirror.pull.access.open_here import STORED_S
from mirror.pull.access.proof import Fact, Proof
from mirror.pull.access.public import (
    AFTER_MANIFESTS_S,
    BLOCKED_S,
    JUST_ANSWERED_S,
    PAUSE_S,
    PODMAN_PULL_S,
    SPREAD_S,
    WAIT_S,
    YES_S,
    PublicRepositories,
)
from mirror.pull.access.stored import RETRY_S, StoredRepositories
from mirror.pull.policy import Refused
from tests.support.fake_edges import FakeGossip, MemoryStore
from tests.support.teams import RED, Identity
from tests.unit.pull.access.one_node import APP, BLOB, CHALLENGE, MANIFEST, OneNode
from tests.unit.pull.outages.certificate_errors import caused_by

pytestmark = pytest.mark.simulated_time

DENIED = RefusedError(403, body=b"the registry's reason")
SERVED = Fact.ALLOWED, None
BLOCKED = Fact.BLOCKED, DENIED
CLOSED = Fact.DENIED, None
SILENT = None, None
KEEP = {"refused": Refused.KEEP}
TAG = replace(MANIFEST, reference=Tag("v1"))
NEW = replace(MANIFEST, reference=Digest.of(b"no node has this"), authorization="Bearer login")
OTHER = replace(MANIFEST, reference=Digest.of(b"another manifest"))
LOGGED_IN = replace(MANIFEST, authorization="Bearer login")
PODMAN = replace(MANIFEST, all_or_nothing=True)
ANONYMOUS_TOKEN = "Bearer a." + base64.urlsafe_b64encode(b'{"sub": ""}').decode() + ".c"


class Checks:
    """A node whose cluster holds `MANIFEST`, `OTHER` and `BLOB`. Each check gets `answer` after `answer_s`."""

    def __init__(self, state, answer, rules):
        self.answer = answer
        self.answer_s = 0.01
        self.asked = []
        self.node = OneNode(state, **rules)
        self.grants = self.node.grants
        self.members = []
        self.gossip = FakeGossip(Config("me"), self.members)
        self.peer = FakeGossip(Config("peer"), self.members)
        for each in (MANIFEST, OTHER, BLOB):
            self.peer.add(content_key(each.digest))
        self.links = Links(self.gossip, MemoryStore(), lambda *_: True)
        self.upstream = SimpleNamespace(condition=self.node.outages.condition, confirm=AsyncMock())
        self.upstream.route = lambda _request: ()
        rng = SimpleNamespace(uniform=lambda _low, high: high, sample=lambda items, _count: items[::-1])
        self.open = self.node.access.open
        parts = {"health": self.upstream.condition, "last_digest": lambda *_: None}
        self.public = PublicRepositories(self.gossip, self, self.links, self.open, rng, **parts)
        self.stored = StoredRepositories(
            self.upstream,
            self.links,
            self.open,
            self.public,
            rng,
            workload_images=lambda: (),
            last_digest=parts["last_digest"],
        )

    async def ask(self, request, *, needs_login, **_):
        self.asked.append(request)
        self.needs_login = needs_login
        await asyncio.sleep(self.answer_s)
        fact, refusal = self.answer
        return [Finding([ANYBODY], request, Proof(fact), refusal)] if fact else []

    def served_to_login(self, request):
        self.public.served_to_login(request, is_nodes=False)

    async def pull(self, request=MANIFEST, *, is_download=False):
        """Return the refusal, or None."""
        try:
            await self.public.check_pull(request, is_download=is_download)
        except RefusedError as refusal:
            return refusal
        return None

    async def count_after(self, seconds=10):
        await asyncio.sleep(seconds)
        return len(self.asked)

    @asynccontextmanager
    async def storing(self, *repositories, login=None):
        """Run the stored checks on a node that has an image of each repository."""
        self.open.credentials.provider = None if login is None else Identity(login or None)
        for repository in repositories or [APP]:
            self.public.copies(replace(MANIFEST, repository=repository))
        task = asyncio.create_task(self.stored.run())
        await asyncio.sleep(1)
        yield
        assert not task.done()
        task.cancel()
        await asyncio.wait([task])


@pytest.fixture
def checks(monkeypatch):
    def create(state="public", answer=SERVED, **rules):
        clock = asyncio.get_running_loop().time
        monkeypatch.setattr(time, "time", lambda: 1.8e9 + clock())
        return Checks(state, answer, rules)

    return create


# Pulls by digest.


async def test_a_blocked_image_is_refused_with_the_registrys_reason_to_the_same_kind_of_client(checks):
    node = checks(answer=BLOCKED)
    assert (await node.pull(replace(PODMAN, user_agent="podman"))).body == DENIED.body
    assert [(each.user_agent, each.all_or_nothing) for each in node.asked] == [("podman", True)]


@pytest.mark.parametrize("why", ["it is a blob", "no node has it", "the rule is keep", "the registry is down"])
async def test_a_pull_is_not_checked_if(checks, why):
    node = checks(answer=BLOCKED, **KEEP if why == "the rule is keep" else {})
    if why == "the registry is down":
        node.upstream.condition.report(APP.registry, RegistryState.DOWN)
    assert await node.pull({"it is a blob": BLOB, "no node has it": NEW}.get(why, MANIFEST)) is None
    assert not node.asked


async def test_an_image_that_only_this_node_holds_is_checked_too(checks):
    node = checks(answer=BLOCKED)
    node.gossip.add(content_key(NEW.digest))
    assert await node.pull(NEW)


@pytest.mark.parametrize(
    ("first", "after_s", "request_", "is_download", "is_checked"),
    [
        ("HEAD", 10, MANIFEST, True, False),
        ("HEAD", 0, MANIFEST, False, True),
        ("HEAD", 0, PODMAN, True, True),
        ("GET", 0, MANIFEST, True, True),
        ("tag", 10, MANIFEST, True, False),
        ("podman's tag", 0, PODMAN, True, False),
        ("podman's tag", PODMAN_PULL_S + 1, PODMAN, True, True),
    ],
)
async def test_only_the_request_that_begins_a_pull_is_checked(
    checks, first, after_s, request_, is_download, is_checked
):
    node = checks(answer=BLOCKED)
    if first.endswith("tag"):
        node.public.pull_begins(replace(TAG, all_or_nothing=first != "tag"))
    else:
        await node.pull(NEW, is_download=first == "GET")
    await asyncio.sleep(after_s)
    assert bool(await node.pull(request_, is_download=is_download)) == is_checked


async def test_pulls_share_a_check_and_its_yes_for_a_while(checks):
    node = checks()
    await asyncio.gather(node.pull(), node.pull())
    await asyncio.sleep(YES_S - 1)
    await node.pull()
    assert await node.count_after(2) == 1
    assert node.grants.age_s(APP, [ANYBODY]) > YES_S, "a pull does not publish an unchanged grant"
    await node.pull()
    assert len(node.asked) == 2


async def test_a_late_refusal_applies_to_later_pulls_until_it_is_old(checks):
    node = checks(answer=BLOCKED)
    node.answer_s = WAIT_S + 1
    assert await node.pull() is None
    await asyncio.sleep(BLOCKED_S - 100)
    assert (await node.pull()).status == 403
    await asyncio.sleep(200)
    node.answer = SILENT
    assert await node.pull(), "the second refusal has renewed it"
    await asyncio.sleep(BLOCKED_S)
    assert await node.pull() is None


async def test_a_yes_ends_a_refusal_for_good(checks):
    node = checks(answer=BLOCKED)
    await node.pull()
    node.answer = SERVED
    assert await node.pull() is None
    await asyncio.sleep(YES_S + 1)
    node.answer = SILENT
    assert await node.pull() is None


async def test_a_yes_outranks_another_nodes_earlier_refusal(checks):
    node = checks()
    node.peer.add(b"b" + module._hash(APP, MANIFEST.digest))
    assert await node.pull() is None


async def test_a_withdrawn_refusal_does_not_end_the_next_one_early(checks):
    node = checks()
    for node.answer in (BLOCKED, SERVED, BLOCKED):
        await node.pull()
        await asyncio.sleep(BLOCKED_S / 2 - 100)
    node.answer = SILENT
    assert await node.pull()


async def test_the_oldest_answer_is_withdrawn_at_the_limit(checks, monkeypatch):
    monkeypatch.setattr(module, "KEYS_MAX", 1)
    node = checks(answer=BLOCKED)
    await node.pull(MANIFEST)
    await node.pull(OTHER)
    node.answer = SILENT
    assert [bool(await node.pull(each)) for each in (MANIFEST, OTHER)] == [False, True]


async def test_clients_cannot_start_endless_checks(checks, monkeypatch):
    monkeypatch.setattr(module, "CHECKS_MAX", 1)
    node = checks()
    node.answer_s = 100
    await asyncio.gather(node.pull(MANIFEST), node.pull(OTHER))
    node.public.refused(LOGGED_IN, DENIED)
    assert await node.count_after() == 1


async def test_closing_lets_a_waiting_pull_pass_and_leaves_no_timer(checks):
    node = checks(answer=BLOCKED)
    await node.pull(OTHER)
    waiting = asyncio.create_task(node.pull())
    await asyncio.sleep(0)
    await node.public.aclose()
    assert await waiting is None
    await asyncio.sleep(2 * BLOCKED_S)
    assert node.gossip.holds(b"b" + module._hash(APP, OTHER.digest))


# Checks in the background.


@pytest.mark.parametrize(
    ("state", "answer", "rules", "is_public"),
    [
        ("public", CLOSED, {}, False),
        ("public", CLOSED, KEEP, True),
        ("public", SILENT, {}, True),
        ("unknown", CLOSED, KEEP, False),
        ("unknown", SERVED, {}, True),
    ],
)
async def test_a_check_publishes_whether_the_repository_is_public(checks, state, answer, rules, is_public):
    node = checks(state, answer, **rules)
    await asyncio.sleep(1)
    node.public.refused(LOGGED_IN, DENIED) if state == "public" else node.served_to_login(LOGGED_IN)
    await asyncio.sleep(10)
    assert node.grants.last(APP, [ANYBODY]) is is_public


async def test_a_check_in_the_background_renews_the_grant_and_vouches_for_no_image(checks):
    node = checks()
    await asyncio.sleep(100)
    node.public.refused(LOGGED_IN, DENIED)
    await asyncio.sleep(1)
    assert node.grants.age_s(APP, [ANYBODY]) < 1
    node.answer = BLOCKED
    assert await node.pull()


@pytest.mark.parametrize(
    ("request_", "refusal", "count"), [(MANIFEST, CHALLENGE, 0), (MANIFEST, DENIED, 1), (LOGGED_IN, CHALLENGE, 1)]
)
async def test_any_refusal_but_a_first_challenge_causes_one_check_after_the_pulls_answer(
    checks, request_, refusal, count
):
    node = checks()
    await asyncio.sleep(0.1)
    node.public.refused(request_, refusal)
    node.public.refused(request_, refusal)
    assert await node.count_after(JUST_ANSWERED_S - 1) == 0
    assert await node.count_after() == count
    node.public.refused(request_, refusal)
    assert await node.count_after() == 2 * count


@pytest.mark.parametrize(
    ("state", "status", "after_s", "count"),
    [
        ("public", 401, 1, 1),
        ("public", 404, 1, 0),
        ("public", 404, PAUSE_S + 1, 1),
        ("private", 401, 1, 0),
        ("unknown", 401, 1, 0),
    ],
)
async def test_a_refused_report_causes_a_check_of_a_public_repository(checks, state, status, after_s, count):
    node = checks(state)
    await asyncio.sleep(after_s)
    node.public.report_refused(replace(LOGGED_IN, user_agent="known", all_or_nothing=True), RefusedError(status))
    assert await node.count_after() == count
    assert all((each.user_agent, each.all_or_nothing) == ("known", True) for each in node.asked)


async def test_another_nodes_answer_during_the_wait_spares_the_check(checks):
    node = checks("unknown")
    node.served_to_login(LOGGED_IN)
    await asyncio.sleep(SPREAD_S / 2)
    node.grants.refuse(APP, [ANYBODY])
    assert await node.count_after() == 0


@pytest.mark.parametrize(
    ("request_", "stored", "after_s", "asked"),
    [
        (replace(TAG, authorization="Bearer login"), False, PAUSE_S + 1, [TAG.reference]),
        (replace(TAG, authorization="Bearer login"), True, PAUSE_S + 1, [MANIFEST.digest]),
        (replace(TAG, authorization="Bearer login"), True, 0, []),
        (TAG, True, PAUSE_S + 1, []),
    ],
)
async def test_a_404_for_a_token_is_checked_rarely_and_with_a_stored_image(checks, request_, stored, after_s, asked):
    node = checks()
    if stored:
        node.public.copies(MANIFEST)
    await asyncio.sleep(after_s)
    node.public.refused(request_, RefusedError(404))
    await asyncio.sleep(10)
    assert [each.reference for each in node.asked] == asked


@pytest.mark.parametrize(
    ("state", "after_s", "request_", "count"),
    [
        ("unknown", 0, LOGGED_IN, 1),
        ("unknown", 0, replace(MANIFEST, authorization=ANONYMOUS_TOKEN), 1),
        ("private", 10, NEW, 0),
        ("public", 10, LOGGED_IN, 0),
        ("public", 10, MANIFEST, 0),
        ("public", 10, NEW, 1),
        ("public", 0, NEW, 1),
        ("public", RENEWAL_S + 1, LOGGED_IN, 1),
    ],
)
async def test_a_logins_manifest_is_checked_if_it_is_new_or_the_last_answer_is_old(
    checks, state, after_s, request_, count
):
    node = checks(state)
    await asyncio.sleep(after_s)
    node.served_to_login(request_)
    assert await node.count_after(AFTER_MANIFESTS_S + 1) == count
    assert not count or node.needs_login


async def test_a_token_that_says_that_it_is_anonymous_renews_the_grant_without_a_check(checks):
    node = checks()
    await asyncio.sleep(RENEWAL_S + 1)
    node.served_to_login(replace(MANIFEST, authorization=ANONYMOUS_TOKEN))
    assert node.grants.age_s(APP, [ANYBODY]) < 1
    assert await node.count_after() == 0


async def test_a_check_without_an_answer_is_not_repeated_for_every_login(checks):
    node = checks("unknown", SILENT)
    counts = []
    for pause_s in (1, PAUSE_S, 1):
        node.served_to_login(LOGGED_IN)
        counts.append(await node.count_after(pause_s))
    assert counts == [1, 1, 2]


# Stored repositories.


@pytest.mark.parametrize(
    ("state", "rules", "counts"),
    [
        pytest.param("unknown", {}, [1, 1], id="no answer yet"),
        pytest.param("public", {}, [0, 0], id="an answer of today"),
        pytest.param("pushed", {}, [0, 0], id="pushed"),
        pytest.param("unknown", {"mirror": False}, [0, 0], id="not mirrored"),
    ],
)
async def test_which_stored_repositories_are_checked(checks, state, rules, counts):
    node = checks(state, **rules)
    async with node.storing():
        assert [len(node.asked), await node.count_after(4 * RETRY_S)] == counts


async def test_a_stored_repository_is_checked_again_after_a_day(checks):
    node = checks()
    await asyncio.sleep(STORED_S + 1)
    async with node.storing():
        assert len(node.asked) == 1


async def test_a_new_repository_is_checked_at_once_and_does_not_repeat_the_failed_checks_of_others(checks):
    node = checks("unknown", SILENT)
    node.upstream.confirm.side_effect = UnavailableError
    others = [Repository(APP.registry, name) for name in ("second", "third")]
    async with node.storing(APP, others[0], login=RED):
        node.public.copies(replace(MANIFEST, repository=others[1]))
        assert await node.count_after(SPREAD_S / 2) == 2, "nodes wait, so that one answer spares the others"
        await asyncio.sleep(1)
    assert [each.repository for each in node.asked] == [others[0], APP, others[1]], "in this node's own order"
    assert node.upstream.confirm.call_count == 3


async def test_a_running_check_spares_that_of_the_stored_image(checks):
    node = checks("unknown")
    node.answer_s = 5
    node.served_to_login(LOGGED_IN)
    async with node.storing():
        assert len(node.asked) == 1


@pytest.mark.parametrize(
    ("state", "login", "error", "rules", "grant"),
    [
        ("private", RED, None, {}, True),
        ("private", RED, RefusedError(401), {}, False),
        ("private", RED, caused_by(RefusedError(403)), {}, False),
        ("private", RED, RefusedError(401), KEEP, None),
        ("private", RED, RefusedError(404), {}, None),
        ("private", RED, UnavailableError(), {}, None),
        ("private", "", None, {}, None),
        ("public", RED, None, {}, None),
    ],
)
async def test_the_nodes_own_identity_gets_a_grant_once_a_day(checks, state, login, error, rules, grant):
    node = checks(state, **rules)
    node.upstream.confirm.side_effect = error
    async with node.storing(login=login):
        assert await node.open.identity_answer(APP) is grant
        await asyncio.sleep(2 * RETRY_S)
    assert grant is None or node.upstream.confirm.call_count == 1
