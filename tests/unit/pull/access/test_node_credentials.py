"""Which nodes add the same credentials, and when a node reads its files and runs its provider. Time is simulated."""

import asyncio

import pytest

from mirror.pull.access.node_credentials import PROVIDER_RETRY_S, PROVIDER_WAIT_S, REFRESH_S
from mirror.pull.outages.waiting import loop_time
from tests.unit.pull.access.credentialed_node import APP, KEY, CredentialedNode, Provider

pytestmark = pytest.mark.simulated_time


async def own(node):
    await node.credentials.refresh(APP)
    return node.credentials.own(APP)


@pytest.mark.parametrize(("content", "is_same"), [("mine", True), ("another", False), (None, False)])
async def test_two_nodes_share_answers_only_if_their_certificates_are_equal(tmp_path, content, is_same):
    (tmp_path / "here").write_text("mine")
    if content:
        (tmp_path / "there").write_text(content)
    here, there = [await own(CredentialedNode(certificate=tmp_path / each)) for each in ("here", "there")]
    assert (here == there) is is_same


async def test_two_nodes_share_answers_only_if_their_headers_are_equal():
    nodes = [CredentialedNode(headers=each) for each in (KEY, (("x-key", "secret"),), (("X-Key", "other"),))]
    here, same, other = [await own(each) for each in nodes]
    assert here == same != other


async def test_a_host_without_a_login_adds_no_client():
    assert await own(CredentialedNode(login="")) == []
    assert len(await own(CredentialedNode(headers=KEY, login=""))) == 1


async def test_a_changed_login_is_read_after_a_while_and_inherits_the_answers_of_the_earlier_ones():
    node = CredentialedNode(login="first")
    seen = []
    for login in "second", "third", "fourth":
        seen[:0] = await own(node)
        node.login = login
        assert await own(node) == seen[:1]
        await asyncio.sleep(REFRESH_S + 1)
    assert list(node.credentials.replaced(APP)) == [seen]


async def test_a_login_that_is_added_or_stays_replaces_none():
    node = CredentialedNode(login="")
    for login in "", "first", "first":
        node.login = login
        clients = await own(node)
        await asyncio.sleep(REFRESH_S + 1)
    assert list(node.credentials.replaced(APP)) == [clients]


@pytest.mark.parametrize(
    ("provider", "pool", "has_identity", "count"),
    [
        (None, "", False, 0),
        ({"covers": False}, "", False, 0),
        ({}, None, True, 0),
        ({}, "", True, 1),
        ({"cloud": "ecr"}, "", True, 2),
        ({"cloud": "ecr", "name": None}, "", True, 1),
        ({"name": None}, "", True, 0),
    ],
)
async def test_an_identity_needs_a_provider_for_the_repository_a_pool_and_a_name(provider, pool, has_identity, count):
    credentials = CredentialedNode(None if provider is None else Provider(**provider)).credentials
    credentials.pool = pool
    assert credentials.has_identity(APP) is has_identity
    assert len(await credentials.identities(APP)) == count


@pytest.mark.parametrize(("name", "runs"), [("robot", 1), (None, 2)])
async def test_a_provider_runs_again_only_a_while_after_it_has_failed(name, runs):
    provider = Provider(name)
    credentials = CredentialedNode(provider).credentials
    for pause_s in 1, PROVIDER_RETRY_S, 1:
        await credentials.identities(APP)
        await asyncio.sleep(pause_s)
    assert provider.runs == runs


async def test_a_provider_that_fails_later_keeps_its_user():
    provider = Provider()
    credentials = CredentialedNode(provider).credentials
    before = await credentials.identities(APP)
    provider.name = None
    credentials.learn_users([APP])
    await asyncio.sleep(1)
    assert await credentials.identities(APP) == before != []


async def test_a_slow_provider_delays_a_pull_only_briefly_and_ends_with_the_agent():
    provider = Provider(answer_s=10 * PROVIDER_WAIT_S)
    credentials = CredentialedNode(provider).credentials
    began = loop_time()
    assert await credentials.identities(APP) == []
    assert loop_time() - began == pytest.approx(PROVIDER_WAIT_S)
    await credentials.aclose()
    await asyncio.sleep(provider.answer_s)
    assert not provider.has_answered


@pytest.mark.parametrize(("cloud", "runs"), [("", 1), ("ecr", 0)])
async def test_a_provider_is_run_in_advance_unless_its_name_stands_for_its_user(cloud, runs):
    provider = Provider(cloud=cloud)
    for each in provider, None:
        CredentialedNode(each).credentials.learn_users([APP])
    await asyncio.sleep(1)
    assert provider.runs == runs
