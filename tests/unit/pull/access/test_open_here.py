"""What a history of the registry's answers opens to a node's clients. Time is simulated."""

from math import inf
from pathlib import Path

import pytest

from mirror.p2p.cluster.grant_clients import ANY_IDENTITY, ANYBODY
from mirror.pull.access.node_credentials import REFRESH_S
from mirror.pull.access.open_here import ABANDONED_S, REOPEN_S
from mirror.pull.access.proof import Fact, Proof, Scope
from mirror.pull.outages.waiting import loop_time
from tests.unit.pull.access.credentialed_node import (
    APP,
    KEY,
    A,
    B,
    CredentialedNode,
    Provider,
    wall_clock,  # noqa: F401
)

pytestmark = [pytest.mark.simulated_time, pytest.mark.usefixtures("wall_clock")]


async def after(*history, **options):
    node = CredentialedNode(**options)
    await node.hear(*history)
    return node


@pytest.mark.parametrize(("answer", "is_open"), [((), True), ((False,), False)])
async def test_a_changed_login_has_the_yes_of_the_old_one_until_it_is_refused(answer, is_open):
    node = CredentialedNode(login="old")
    await node.credentials.refresh(APP)
    assert APP not in node.open
    await node.hear(True, REFRESH_S, client=node.credentials.own(APP)[0])
    node.login = "new"
    await node.credentials.refresh(APP)
    await node.hear(*answer, client=node.credentials.own(APP)[0])
    assert (APP in node.open) is is_open


@pytest.mark.parametrize(
    ("options", "needs_credentials", "can_ask_bare"),
    [
        ({}, True, True),
        ({"headers": KEY}, False, True),
        ({"headers": KEY}, True, False),
        ({"certificate": Path("client.pem")}, False, False),
    ],
)
async def test_a_node_asks_without_its_credentials_unless_it_needs_them(options, needs_credentials, can_ask_bare):
    node = await after(True, **options)
    if needs_credentials:
        node.open.needs_credentials(APP)
    assert node.open.can_ask_bare(APP) is can_ask_bare
    assert (node.open.answer(APP), node.open.age_s(APP)) == ((True, 1) if can_ask_bare else (None, inf))


@pytest.mark.parametrize(
    ("history", "answer"),
    [
        ([False], None),
        ([False, (A, True)], True),
        ([False, (A, False)], False),
        ([False, (A, False), True], None),
        ([(A, False), True, False], None),
        ([True, False, (A, False)], False),
    ],
)
async def test_the_refusal_of_an_image_ends_when_its_repository_opens(history, answer):
    assert (await after(*history)).open.image_answer(APP, A) is answer


@pytest.mark.parametrize(
    ("history", "may_reopen"),
    [
        ([False, (A, True), REOPEN_S], True),
        ([False, (A, True)], False),
        ([False, (A, True), (B, False), REOPEN_S], False),
        ([False, (A, True), (B, False), ABANDONED_S], True),
        ([False, (B, False), ABANDONED_S], False),
    ],
)
async def test_a_refused_repository_can_reopen_once_only_open_images_have_been_found(history, may_reopen):
    node = await after(*history)
    assert node.open.may_reopen(APP) is may_reopen
    assert node.open.is_restricted(APP, [ANYBODY]) is not may_reopen


@pytest.mark.parametrize("history", [[], [True]])
async def test_a_repository_that_is_not_refused_is_not_restricted(history):
    node = await after(*history)
    assert not node.open.is_restricted(APP, [ANYBODY])
    assert not node.open.may_reopen(APP)


@pytest.mark.parametrize(
    ("history", "is_due"),
    [
        ([], True),
        ([(A, True)], False),
        ([(A, True), 100], True),
        ([(A, False), True, False], True),
        ([(A, True), (B, False)], True),
        ([(A, True), (B, True)], False),
        ([(B, False), (A, True)], False),
        ([(A, False), (B, False)], False),
    ],
)
async def test_an_image_is_due_if_its_answer_is_old_or_another_was_refused_after_its_yes(history, is_due):
    assert (await after(*history)).open.is_image_due(APP, A, 100) is is_due


@pytest.mark.parametrize(
    ("digest", "proof", "answers"),
    [
        (A, Proof(Fact.ALLOWED), (True, None)),
        (A, Proof(Fact.ALLOWED, Scope.OBJECT), (None, True)),
        (None, Proof(Fact.ALLOWED, Scope.OBJECT), (None, None)),
        (A, Proof(Fact.DENIED), (False, False)),
        (None, Proof(Fact.DENIED), (False, None)),
        (A, Proof(Fact.NOTHING), (None, None)),
    ],
)
async def test_an_answer_is_recorded_as_far_as_its_proof_reaches(digest, proof, answers):
    node = CredentialedNode()
    node.open.record(APP, [ANYBODY], digest, proof, since=loop_time())
    assert (node.open.answer(APP), node.open.image_answer(APP, A)) == answers


@pytest.mark.parametrize(("covers", "allows"), [(True, True), (True, False), (False, True)])
async def test_the_yes_for_an_identity_applies_only_on_nodes_that_have_one(covers, allows):
    node = CredentialedNode(Provider(covers=covers))
    await node.hear(allows, client=[ANY_IDENTITY])
    assert node.open.has_any_identity(APP) is (covers and allows)
    assert await node.open.identity_answer(APP) is (allows if covers else None)


@pytest.mark.parametrize(("stored", "own"), [((), True), ((True,), False), ((False,), True)])
async def test_the_answer_for_this_pool_replaces_the_stored_one_for_any_identity(stored, own):
    node = CredentialedNode(Provider())
    await node.hear(*stored, client=[ANY_IDENTITY])
    await node.hear(own, client=await node.identity())
    assert await node.open.identity_answer(APP) is own


async def test_a_pull_does_not_wait_for_the_provider_if_no_identity_has_an_answer():
    provider = Provider()
    assert await CredentialedNode(provider).open.identity_answer(APP) is None
    assert provider.runs == 0


@pytest.mark.parametrize("serves_key", [False, True])
async def test_a_refusal_is_taken_back_unless_the_registry_serves_the_credentials_of_a_node(serves_key):
    node = await after(True, False, headers=KEY)
    await node.hear(serves_key, client=node.credentials.own(APP)[0])
    node.open.take_back(APP)
    assert node.open.answer(APP) is not serves_key
