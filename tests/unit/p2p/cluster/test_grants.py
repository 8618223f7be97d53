"""The latest answer applies on all nodes and after a restart, and nothing else opens a repository."""

import asyncio
import random
import stat
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip import Config
from mirror.core.oci import Repository
from mirror.p2p.cluster import grant_table as module
from mirror.p2p.cluster.grant_clients import ANYBODY, with_password
from mirror.p2p.cluster.grant_sharing import OWNERS
from mirror.p2p.cluster.grant_table import CLIENTS_MAX
from mirror.p2p.cluster.grants import REVIEW_S, Grants
from mirror.p2p.cluster.grants_file import read_keys, write_keys
from mirror.p2p.cluster.keys import GRANT, repository_id
from mirror.p2p.cluster.password_hashes import PasswordHashes
from tests.support.fake_edges import FakeGossip

pytestmark = pytest.mark.simulated_time

APP = Repository("corp.test", "red/app")
OLD, NEW = b"o" * 32, b"n" * 32


def member(members, file=None, keys=(OLD,), is_held=lambda _identity: True) -> Grants:
    node = FakeGossip(Config(f"node-{len(members)}"), members)
    return Grants(node, file, PasswordHashes(keys), is_held, random.Random(len(members)))


def client(grants: Grants, password="word"):
    return with_password(grants.hashes, password, "user", "")


def allow(grants: Grants, password="word", repository=APP) -> None:
    grants.allow(repository, client(grants, password), asyncio.get_running_loop().time())


def last(grants: Grants, password="word", repository=APP) -> bool | None:
    return grants.last(repository, client(grants, password))


async def run_for(seconds: float, *group: Grants) -> None:
    tasks = [asyncio.create_task(each.run()) for each in group]
    await asyncio.sleep(seconds)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert all(task.cancelled() for task in tasks)


@pytest.mark.parametrize("skew_s", [0, -86400, 86400])
async def test_a_later_refusal_applies_whatever_the_clocks_say(monkeypatch, skew_s):
    members, now = [], time.time()
    first, second = member(members), member(members)
    allow(first)
    monkeypatch.setattr(time, "time", lambda: now + skew_s)
    second.refuse(APP, client(second, "word"))
    assert last(first) is False
    await asyncio.sleep(1)
    monkeypatch.setattr(time, "time", lambda: now)
    allow(first)
    assert last(second) is True


async def test_a_guess_takes_no_space_and_a_grant_is_for_one_password_and_repository():
    grants = member([])
    allow(grants)
    grants.refuse(APP, client(grants, "a guess"))
    assert [last(grants, "a guess"), last(grants, repository=Repository("corp.test", "blue/app"))] == [None, None]


async def test_during_a_rotation_a_refusal_reaches_the_agents_with_the_old_secret():
    members = []
    behind, ahead = member(members), member(members, keys=(NEW, OLD))
    allow(behind)
    assert last(ahead) is True
    ahead.refuse(APP, client(ahead, "word"))
    assert last(behind) is False


def test_a_wrapped_key_is_of_no_use_to_an_earlier_secret_or_a_stranger():
    rotating = PasswordHashes([NEW, OLD])
    for keys, count in ([NEW], 2), ([OLD], 1), ([b"x" * 32], 1):
        hashes = PasswordHashes(keys)
        hashes.learn([*rotating.wrapped, b"z", rotating.wrapped[0][:-1] + b"!"])
        assert len(hashes.of("word")) == count
    assert OLD not in rotating.wrapped[0]


async def test_the_oldest_password_is_dropped_first_and_anybody_never():
    grants = member([])
    grants.refuse(APP, [ANYBODY])
    for number in range(CLIENTS_MAX + 1):
        allow(grants, str(number))
    assert [last(grants, "0"), last(grants, "1"), grants.last(APP, [ANYBODY])] == [None, True, False]


async def test_repositories_that_no_node_holds_are_dropped_first(monkeypatch):
    monkeypatch.setattr(module, "REPOSITORIES_MAX", 8)
    grants = member([], is_held=lambda identity: identity == repository_id(APP))
    others = [Repository("corp.test", f"app{number}") for number in range(20)]
    for repository in APP, *others:
        allow(grants, repository=repository)
    assert last(grants)
    assert sum(bool(last(grants, repository=each)) for each in others) == 7


async def test_a_few_of_many_members_advertise_a_grant_also_after_its_owners_have_left():
    members = []
    group = [member(members) for _ in range(40)]
    allow(group[0])
    [key] = members[0].keys_in_group(GRANT + repository_id(APP)[:1])
    for _ in range(2):
        await run_for(REVIEW_S + 20, *group)
        owners = [each for each in group if each._node.holds(key)]
        assert OWNERS <= len(owners) <= 4 * OWNERS
        for each in owners:
            group.remove(each), members.remove(each._node)


async def test_the_file_is_private_and_any_damage_opens_nothing(tmp_path):
    file = tmp_path / "grants"
    grants = member([], file)
    allow(grants)
    await run_for(1, grants)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert last(member([], file)) is True
    whole = file.read_bytes()
    for position in range(len(whole)):
        for damaged in whole[:position], whole[:position] + bytes([whole[position] ^ 1]) + whole[position + 1 :]:
            file.write_bytes(damaged)
            assert list(read_keys(file)) == []
    file.unlink()
    assert last(member([], file)) is None


async def test_a_file_that_cannot_take_a_refusal_does_not_keep_the_yes(tmp_path):
    file = tmp_path / "grants"
    grants = member([], file)
    allow(grants)
    await run_for(1, grants)
    (tmp_path / "grants.new").mkdir()
    grants.refuse(APP, client(grants, "word"))
    await run_for(1, grants)
    assert last(member([], file)) is None


@given(st.lists(st.binary(min_size=1, max_size=60).map(lambda each: GRANT + each) | st.binary(min_size=1)))
def test_no_saved_bytes_fail_an_agent_or_open_a_repository(tmp_path_factory, keys):
    file = tmp_path_factory.mktemp("grants") / "grants"
    write_keys(file, keys := [key[:255] for key in keys])
    assert list(read_keys(file)) == keys
    assert member([], file).last(APP, [ANYBODY]) is None
