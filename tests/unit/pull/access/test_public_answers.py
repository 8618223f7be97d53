"""`PublicRepositories` alone: which answers spare a check, and who waits for one. Time is simulated."""

import asyncio
import base64
from dataclasses import replace
from types import SimpleNamespace

import pytest

from gossip import Config
from mirror.core.errors import RefusedError
from mirror.core.oci import Digest, Tag
from mirror.p2p.cluster.grant_clients import ANYBODY, for_image
from mirror.p2p.cluster.grants import RENEWAL_S
from mirror.p2p.cluster.keys import content_key
from mirror.pull.access.anonymous import Finding
from mirror.pull.access.node_credentials import NodeCredentials
from mirror.pull.access.proof import Fact, Proof
from mirror.pull.access.public import AFTER_MANIFESTS_S, PAUSE_S, SPREAD_S, WAIT_S, PublicRepositories
from mirror.pull.outages.waiting import loop_time
from mirror.pull.policy import Refused
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.fake_edges import FakeGossip
from tests.unit.pull.access.credentialed_node import wall_clock  # noqa: F401
from tests.unit.pull.access.one_node import APP, BLOB, MANIFEST, OneNode

pytestmark = [pytest.mark.simulated_time, pytest.mark.usefixtures("wall_clock")]

DENIED = RefusedError(403)
SERVED = Fact.ALLOWED, None
CLOSED = Fact.DENIED, DENIED
SILENT = None, None
TAG = replace(MANIFEST, reference=Tag("v1"))
LOGGED_IN = replace(MANIFEST, authorization="Bearer login")
NEW = replace(LOGGED_IN, reference=Digest.of(b"no node has this"))
OTHER = replace(MANIFEST, reference=Digest.of(b"another manifest"))
ANONYMOUS_TOKEN = "Bearer a." + base64.urlsafe_b64encode(b'{"sub": ""}').decode() + ".c"


class Node:
    """A node whose peer holds `MANIFEST`. Each check gets `answer` after `answer_s`.

    The states are those of `OneNode`, and "mixed", in which only `MANIFEST` is public.
    """

    def __init__(self, state="public", answer=SERVED, **rules):
        self.answer = answer
        self.answer_s = 0.01
        self.asked = []
        self.last_digest = None
        node = OneNode("private" if state == "mixed" else state, **rules)
        self.open = node.access.open
        self.grants = node.grants
        self.health = node.outages.condition
        if state == "mixed":
            self.grants.allow(APP, for_image([ANYBODY], MANIFEST.digest), loop_time())
        self.links = SimpleNamespace(images={}, has=lambda _repository, _digest: False)
        self.members = []
        self.peer = FakeGossip(Config("peer"), self.members)
        self.peer.add(content_key(MANIFEST.digest))
        self.public = self.public_on(FakeGossip(Config("me"), self.members))

    def public_on(self, gossip):
        rng = SimpleNamespace(uniform=lambda _low, high: high)
        parts = {"health": self.health, "last_digest": lambda *_: self.last_digest}
        return PublicRepositories(gossip, self, self.links, self.open, rng, **parts)

    def add_header(self):
        """Give the node a header, to which the registry serves `APP`."""
        registries = Registries({APP.registry: (Endpoint("https://corp.test", headers=(("X-Key", "secret"),)),)})
        self.open.credentials = NodeCredentials(self.grants, registries, SimpleNamespace(has_files=False), None)
        self.grants.allow(APP, self.open.credentials.without_password(APP), loop_time())

    async def ask(self, request, *, skips_bare, **_):
        self.asked.append(request)
        self.skips_bare = skips_bare
        await asyncio.sleep(self.answer_s)
        fact, refusal = self.answer
        return [Finding([ANYBODY], request, Proof(fact), refusal)] if fact else []

    async def count_after(self, seconds=10):
        await asyncio.sleep(seconds)
        return len(self.asked)

    async def first_answer_s(self):
        began_at = loop_time()
        await self.public.await_first_answer(APP)
        return loop_time() - began_at


# Pulls by digest.


@pytest.mark.parametrize(
    ("fact", "is_linked", "is_confirmed"),
    [
        (Fact.ALLOWED, False, True),
        (Fact.DELETED, True, True),
        (Fact.DELETED, False, False),
        (Fact.DENIED, True, False),
        (None, True, False),
    ],
)
async def test_a_pull_is_confirmed_if_the_repository_has_the_image_or_once_had_it(fact, is_linked, is_confirmed):
    node = Node(answer=(fact, None if fact is Fact.ALLOWED else RefusedError(404)))
    node.links.has = lambda _repository, _digest: is_linked
    assert await node.public.check_pull(MANIFEST, is_download=False) is is_confirmed


@pytest.mark.parametrize(
    ("after_s", "is_pull", "skips_bare"), [(1, True, True), (RENEWAL_S + 1, True, False), (1, False, False)]
)
async def test_only_a_pull_with_a_recent_answer_skips_the_bare_request(after_s, is_pull, skips_bare):
    node = Node()
    await asyncio.sleep(after_s)
    await (node.public.check_pull(MANIFEST, is_download=False) if is_pull else node.public.check(MANIFEST))
    assert node.skips_bare is skips_bare


# The first answer.


@pytest.mark.parametrize(
    ("state", "answer", "answer_s", "waited_s"),
    [
        pytest.param("unknown", SERVED, 1, 1, id="until the answer"),
        pytest.param("unknown", SILENT, 1, 1, id="until the check has failed"),
        pytest.param("unknown", SERVED, 10, WAIT_S, id="not long for a slow registry"),
        pytest.param("private", SERVED, 1, 0, id="not if there is an answer"),
    ],
)
async def test_a_download_waits_for_the_first_check_of_a_repository(state, answer, answer_s, waited_s):
    node = Node(state, answer)
    node.answer_s = answer_s
    node.public.check_image(NEW)
    assert await node.first_answer_s() == pytest.approx(waited_s, abs=0.1)


async def test_another_nodes_answer_ends_the_wait():
    node = Node("unknown")
    node.answer_s = 10
    node.public.check_image(NEW)
    asyncio.get_running_loop().call_later(1, node.grants.refuse, APP, [ANYBODY])
    assert await node.first_answer_s() == pytest.approx(1, abs=0.1)


async def test_a_node_without_peers_does_not_wait():
    node = Node("unknown")
    node.members.remove(node.peer)
    node.public.check_image(NEW)
    assert await node.first_answer_s() == 0


async def test_a_second_check_does_not_renew_the_wait_for_a_slow_registry():
    node = Node("unknown")
    node.answer_s = 10
    node.public.check_image(NEW)
    await asyncio.sleep(WAIT_S + 1)
    node.public.check_image(OTHER)
    assert await node.first_answer_s() == 0


# Manifests that a login has got.


async def test_an_anonymous_token_does_not_renew_the_grant_if_the_node_has_added_its_credentials():
    node = Node(answer=SILENT)
    node.add_header()
    await asyncio.sleep(RENEWAL_S + 1)
    node.public.served_to_login(replace(MANIFEST, authorization=ANONYMOUS_TOKEN), is_nodes=False)
    assert await node.count_after() == 1
    assert node.grants.age_s(APP, [ANYBODY]) > RENEWAL_S


@pytest.mark.parametrize(
    ("state", "is_nodes", "count"), [("public", True, 1), ("private", False, 1), ("private", True, 0)]
)
async def test_a_new_manifest_is_checked_unless_the_credentials_that_open_the_repository_got_it(state, is_nodes, count):
    node = Node(state)
    node.add_header()
    node.public.served_to_login(NEW, is_nodes=is_nodes)
    assert await node.count_after() == count


@pytest.mark.parametrize(
    ("state", "after_s", "request_", "is_download", "count"),
    [
        ("public", 0, NEW, False, 1),
        ("public", 0, NEW, True, 0),
        ("public", 10, NEW, True, 1),
        ("public", 10, LOGGED_IN, True, 0),
        ("public", 10, LOGGED_IN, False, 0),
        ("private", 10, NEW, False, 0),
    ],
)
async def test_a_new_manifest_of_an_open_repository_is_checked_after_a_pause_unless_its_pull_just_was(
    state, after_s, request_, is_download, count
):
    node = Node(state)
    await asyncio.sleep(after_s)
    node.public.check_if_new(request_, is_download=is_download)
    assert await node.count_after(AFTER_MANIFESTS_S + SPREAD_S / 2) == 0
    assert await node.count_after() == count


async def test_a_new_manifest_without_an_answer_is_checked_once_in_each_pause():
    node = Node(answer=SILENT)
    await asyncio.sleep(RENEWAL_S + 1)
    counts = []
    for pause_s in (10, PAUSE_S, 10):
        node.public.served_to_login(NEW, is_nodes=False)
        counts.append(await node.count_after(pause_s))
    assert counts == [1, 1, 2]


@pytest.mark.parametrize(("answer", "count"), [(SERVED, 1), (SILENT, 2), ((Fact.NOTHING, DENIED), 2)])
async def test_only_a_yes_for_an_image_spares_another_node_its_check(answer, count):
    node = Node(answer=answer)
    await node.public.check_image(NEW)
    await node.public_on(node.peer).check_image(NEW)
    assert len(node.asked) == count


@pytest.mark.parametrize(("state", "answer"), [("mixed", SERVED), ("private", CLOSED)])
async def test_an_image_that_has_its_own_answer_is_not_checked_again(state, answer):
    node = Node(state, answer)
    await node.public.check(MANIFEST)
    await node.public.check_image(LOGGED_IN)
    assert len(node.asked) == 1


@pytest.mark.parametrize(("is_refused", "asked"), [(False, [OTHER]), (True, [OTHER, LOGGED_IN])])
async def test_a_running_check_spares_that_after_a_login_but_not_that_after_a_refusal(is_refused, asked):
    node = Node(answer=SILENT)
    node.answer_s = 5
    await asyncio.sleep(RENEWAL_S + 1)
    node.public.check_image(OTHER)
    await asyncio.sleep(1)
    if is_refused:
        node.public.refused(LOGGED_IN, DENIED)
    else:
        node.public.served_to_login(LOGGED_IN, is_nodes=False)
    await asyncio.sleep(10)
    assert node.asked == asked


# Refusals.


@pytest.mark.parametrize(("request_", "status"), [(BLOB, 403), (LOGGED_IN, 429), (MANIFEST, 429)])
async def test_a_refused_blob_or_a_rate_limit_causes_no_check(request_, status):
    node = Node()
    await asyncio.sleep(PAUSE_S + 1)
    node.public.refused(request_, RefusedError(status))
    assert await node.count_after() == 0


@pytest.mark.parametrize(
    ("state", "last_digest", "asked"),
    [
        ("mixed", MANIFEST.digest, [MANIFEST]),
        ("mixed", OTHER.digest, []),
        ("mixed", None, []),
        ("private", MANIFEST.digest, []),
    ],
)
async def test_a_refused_tag_of_a_closed_repository_is_checked_only_if_its_image_was_public(state, last_digest, asked):
    node = Node(state)
    node.last_digest = last_digest
    node.public.refused(TAG, DENIED)
    await asyncio.sleep(10)
    assert node.asked == asked


async def test_a_refused_report_of_a_pushed_repository_causes_no_check():
    node = Node("pushed")
    node.public.report_refused(LOGGED_IN, DENIED)
    assert await node.count_after() == 0


async def test_a_yes_renews_the_grant_also_if_refusals_are_ignored():
    node = Node(refused=Refused.KEEP)
    await asyncio.sleep(100)
    await node.public.check(MANIFEST)
    assert node.grants.age_s(APP, [ANYBODY]) < 1


@pytest.mark.parametrize(("answer", "is_public"), [(SERVED, True), (SILENT, True), (CLOSED, False)])
async def test_an_image_may_be_public_unless_the_registry_refuses_it(answer, is_public):
    assert await Node("private", answer).public.is_public(TAG) is is_public
