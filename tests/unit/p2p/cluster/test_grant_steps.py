"""Which answers replace a grant, who advertises it, and when it is saved. Time is simulated."""

import asyncio
import errno
import hashlib
import os
import time
from contextlib import asynccontextmanager
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from gossip import Config
from mirror.core.oci import Repository
from mirror.p2p.cluster import grant_sharing, grant_table, grants_file, password_hashes
from mirror.p2p.cluster import grants as module
from mirror.p2p.cluster.grant_clients import ANY_IDENTITY, ANYBODY, Form, with_identity, with_password, without_password
from mirror.p2p.cluster.grant_sharing import OWNERS
from mirror.p2p.cluster.grants import RENEWAL_S, REVIEW_S, SAVE_S, TAKE_BACK_S, Grants
from mirror.p2p.cluster.grants_file import HEADER, read_keys, write_keys
from mirror.p2p.cluster.keys import GRANT, LINK, repository_id
from mirror.p2p.cluster.password_hashes import PasswordHashes
from tests.support.fake_edges import FakeGossip

pytestmark = pytest.mark.simulated_time

APP = Repository("corp.test", "red/app")
OTHERS = [Repository("corp.test", f"app{number}") for number in range(9)]
OLD, NEW = b"o" * 32, b"n" * 32
ANN = (b"a" * 16,)


def client(grants, password, user="user"):
    return with_password(grants.hashes, password, user, "")


def now():
    return asyncio.get_running_loop().time()


class Cluster:
    """Members that see each other at once. Its disk is `saved`, a list with the keys of each write."""

    def __init__(self):
        self.members = []
        self.saved = []

    def add(self, file=None, keys=(OLD,)) -> Grants:
        node = FakeGossip(Config(f"node-{len(self.members)}"), self.members)
        return Grants(node, file, PasswordHashes(keys), lambda _identity: True, SimpleNamespace(random=lambda: 0.5))


@pytest.fixture
async def cluster(monkeypatch):
    async def in_thread(work, *arguments):
        return work(*arguments)

    cluster = Cluster()
    clock = asyncio.get_running_loop().time
    monkeypatch.setattr(time, "time", lambda: 1.8e9 + clock())
    monkeypatch.setattr(module, "to_tick", lambda seconds: seconds)
    monkeypatch.setattr(grants_file, "in_thread", in_thread)
    monkeypatch.setattr(grants_file, "write_keys", lambda _file, keys: cluster.saved.append(list(keys)) or 100)
    return cluster


@asynccontextmanager
async def running(grants):
    task = asyncio.create_task(grants.run())
    await asyncio.sleep(SAVE_S / 2)
    yield
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


def advertised(grants, repository=APP):
    start = GRANT + repository_id(repository)
    return [key for key in grants._node.keys_in_group(start[:2]) if key.startswith(start) and grants._node.holds(key)]


# Answers.


@pytest.mark.parametrize(("after_s", "age_s"), [(RENEWAL_S - 1, RENEWAL_S - 1), (RENEWAL_S + 1, 0)])
async def test_an_unchanged_yes_is_published_again_only_when_it_is_old(cluster, after_s, age_s):
    grants = cluster.add()
    grants.allow(APP, ANN, now())
    await asyncio.sleep(after_s)
    grants.allow(APP, ANN, now())
    assert grants.age_s(APP, ANN) == pytest.approx(age_s, abs=0.1)
    assert len(advertised(grants)) == 1


@pytest.mark.parametrize(
    ("client", "was_allowed", "stays"),
    [
        pytest.param(ANYBODY, True, False, id="the repository turns private"),
        pytest.param(ANYBODY, False, True, id="it has always been private"),
        pytest.param(ANY_IDENTITY, True, True, id="the nodes lose their access"),
    ],
)
async def test_a_passwords_yes_ends_only_with_the_time_in_which_any_password_got_one(
    cluster, client, was_allowed, stays
):
    grants = cluster.add()
    if was_allowed:
        grants.allow(APP, [client], now())
    grants.allow(APP, ANN, now())
    grants.refuse(APP, [client])
    assert grants.last(APP, ANN) == grants.has_password(APP, [ANYBODY]) == stays


@pytest.mark.parametrize("where", ["here, and it never had a yes", "on another node"])
async def test_a_token_from_before_a_refusal_brings_no_yes(cluster, where):
    grants = refusing = cluster.add()
    if where == "on another node":
        refusing = cluster.add()
        refusing.allow(APP, ANN, now())
    logged_in_at = now()
    await asyncio.sleep(1)
    refusing.refuse(APP, ANN)
    grants.allow(APP, ANN, logged_in_at)
    assert not grants.last(APP, ANN)


@pytest.mark.parametrize(
    ("history", "after_s", "is_restored"),
    [
        pytest.param("yn", 0, True, id="a recent refusal"),
        pytest.param("yn", TAKE_BACK_S + 1, False, id="an old one"),
        pytest.param("Yyn", 0, False, id="the repository was public at the yes"),
    ],
)
async def test_a_refusal_is_taken_back_only_for_a_password_that_has_proven_itself(
    cluster, history, after_s, is_restored
):
    grants = cluster.add()
    if "Y" in history:
        grants.allow(APP, [ANYBODY], now())
    grants.allow(APP, ANN, now())
    grants.refuse(APP, [ANYBODY])
    grants.refuse(APP, ANN)
    await asyncio.sleep(after_s)
    grants.take_back(APP, ANN)
    assert grants.last(APP, ANN) == is_restored


@pytest.mark.parametrize("client", [ANN, (ANYBODY,)])
async def test_taking_back_does_not_renew_a_yes(cluster, client):
    grants = cluster.add()
    grants.allow(APP, client, now())
    grants.refuse(APP, client)
    grants.take_back(APP, client)
    await asyncio.sleep(10)
    grants.take_back(APP, client)
    assert (grants.last(APP, client), grants.age_s(APP, client)) == (True, pytest.approx(10, abs=0.1))


async def test_a_suspension_is_for_one_registry_and_takes_no_space_for_a_guess(cluster):
    grants, other = cluster.add(), cluster.add()
    elsewhere = Repository("other.test", APP.name)
    logged_in_at = now()
    for repository in APP, OTHERS[0], elsewhere:
        grants.allow(repository, ANN, now())
    await asyncio.sleep(1)
    for each in ANN, client(grants, "a guess"):
        grants.suspend(APP, each)
    other.allow(APP, ANN, logged_in_at)
    assert [other.last(each, ANN) for each in (APP, OTHERS[0], elsewhere)] == [False, False, True]
    assert not other.is_suspended(APP, client(grants, "a guess"))
    other.take_back(APP, ANN)
    assert grants.last(OTHERS[0], ANN)


async def test_a_suspended_password_applies_again_everywhere_once_the_registry_accepts_it(cluster):
    grants = cluster.add()
    grants.allow(APP, ANN, now())
    grants.suspend(APP, ANN)
    assert not grants.has_password(APP, [ANYBODY])
    await asyncio.sleep(1)
    grants.allow(OTHERS[0], ANN, now())
    assert grants.has_password(APP, [ANYBODY])


async def test_the_refusal_of_a_nodes_own_credentials_does_not_end_the_yes_for_other_nodes(cluster):
    grants = cluster.add()
    refused, other = (without_password(grants.hashes, added) for added in ("revoked", "valid"))
    for each in refused, other, ANN:
        grants.allow(APP, each, now())
    grants.refuse(APP, refused)
    assert [grants.last(APP, each) for each in (refused, other, ANN)] == [False, True, True]


async def test_a_repeated_refusal_of_a_password_does_not_prolong_the_time_to_take_it_back(cluster):
    grants = cluster.add()
    grants.allow(APP, ANN, now())
    grants.refuse(APP, ANN)
    await asyncio.sleep(TAKE_BACK_S + 1)
    grants.refuse(APP, ANN)
    grants.take_back(APP, ANN)
    assert grants.last(APP, ANN) is False


async def test_a_client_that_never_had_a_yes_gets_only_one_refusal_during_a_rotation(cluster):
    grants = cluster.add(keys=(NEW, OLD))
    grants.refuse(APP, with_identity(grants.hashes, "pool"))
    assert grants.answers(APP, Form.IDENTITY) == [(False, 0)]


@pytest.mark.parametrize(
    "knows",
    [
        pytest.param(lambda grants: grants.age_s(APP, ANN) == 0, id="its age"),
        pytest.param(lambda grants: grants.answers(APP, Form.PASSWORD) == [(True, 0)], id="all answers"),
    ],
)
async def test_another_nodes_answer_is_known_at_once(cluster, knows):
    grants, other = cluster.add(), cluster.add()
    other.allow(APP, ANN, now())
    assert knows(grants)


async def test_a_new_link_makes_a_node_parse_neither_it_nor_the_known_grants(cluster, monkeypatch):
    grants, other = cluster.add(), cluster.add()
    other.allow(APP, ANN, now())
    assert grants.last(APP, ANN)
    cluster.members[1].add(LINK + repository_id(APP))
    monkeypatch.setattr(grant_table.Grant, "parse", parse := Mock(return_value=None))
    assert grants.last(APP, ANN)
    assert not parse.called


async def test_the_forms_of_0_16_0_stay_for_a_rollback_and_rank_before_new_ones_there(cluster):
    grants = cluster.add()
    (whole,) = grants.hashes.of("word")
    lasting = [grants.hashes.of(f"lasting {number}") for number in range(63)]
    for each in lasting:
        grants.allow(APP, each, now())
    for stored in whole, b"\xff" * 4 + grants.hashes.of("token")[0][4:]:
        grants.allow(APP, [stored], now())
    assert [grants.last(APP, client(grants, each)) for each in ("word", "token")] == [True, True]
    for number in range(2 * grant_table.CLIENTS_MAX):
        grants.allow(APP, client(grants, "word"), now())
        grants.allow(APP, client(grants, str(number), "job"), now())
    clients = [grant_table.Grant.parse(key).client for key in advertised(grants)]
    assert [each for each in clients if not each.startswith(b"\xff" * 4)] == sorted(
        [whole, *(each[0] for each in lasting)]
    )
    grants.refuse(APP, client(grants, "word"))
    assert grants.last(APP, [whole]) is False


async def test_short_lived_passwords_do_not_push_out_a_lasting_one(cluster, monkeypatch):
    monkeypatch.setattr(grant_table, "CLIENTS_MAX", 3)
    grants = cluster.add()
    grants.allow(APP, lasting := client(grants, "lasting"), now())
    for token in "abc":
        grants.allow(APP, client(grants, token, "job"), now())
    assert grants.last(APP, lasting)
    assert len(advertised(grants)) == 3


@pytest.mark.parametrize("damage", ["longer", "another kind", "another answer"])
async def test_a_key_of_another_form_does_not_replace_a_grant(cluster, tmp_path, damage):
    grants = cluster.add()
    grants.allow(APP, ANN, now())
    (yes,) = advertised(grants)
    later = yes[:-7] + b"\xff" * 6
    odd = {"longer": later + b"nn", "another kind": b"?" + later[1:] + b"n", "another answer": later + b"?"}[damage]
    write_keys(tmp_path / "grants", [yes, odd])
    assert Cluster().add(tmp_path / "grants").last(APP, ANN)


# Advertising.


async def test_a_node_advertises_only_its_newest_grants_and_adopts_none_beyond_that_limit(cluster, monkeypatch):
    monkeypatch.setattr(grant_sharing, "GRANT_KEYS_MAX", 2)
    grants = cluster.add()
    for repository in OTHERS[:4]:
        grants.allow(repository, ANN, now())
    async with running(grants):
        assert [len(advertised(grants, each)) for each in OTHERS[:4]] == [0, 0, 1, 1]


async def test_a_dropped_repository_is_no_longer_advertised(cluster, monkeypatch):
    monkeypatch.setattr(grant_table, "REPOSITORIES_MAX", 8)
    grants = cluster.add()
    for repository in OTHERS:
        grants.allow(repository, ANN, now())
    assert sum(len(advertised(grants, each)) for each in OTHERS) == 8


async def test_the_chance_to_adopt_a_new_grant_grows_while_it_has_too_few_owners(cluster):
    first, second, *_ = [cluster.add() for _ in range(3 * OWNERS + 1)]
    async with running(second):
        first.allow(APP, ANN, now())
        await asyncio.sleep(SAVE_S)
        assert not advertised(second)
        await asyncio.sleep(SAVE_S)
        assert advertised(second)


@pytest.mark.parametrize("steps", [1, 2])
async def test_a_yes_that_a_refusal_replaces_during_a_review_is_not_adopted(cluster, monkeypatch, steps):
    monkeypatch.setattr(grant_sharing, "STEP_KEYS", 2)
    first, second = cluster.add(), cluster.add()
    *_, last = repositories = sorted(OTHERS[:3], key=repository_id)
    for repository in repositories:
        first.allow(repository, ANN, now())
        second.last(repository, ANN)
    task = asyncio.create_task(second.run())
    for _ in range(steps):
        await asyncio.sleep(0)
    assert not advertised(second, last), "other tasks run in between"
    second.refuse(last, ANN)
    await asyncio.sleep(SAVE_S)
    assert [[key[-1:] for key in advertised(second, each)] for each in repositories] == [[b"y"], [b"y"], [b"n"]]
    task.cancel()


@pytest.mark.parametrize("nodes", [1, 2, 12])
async def test_a_new_node_learns_lasting_grants_and_refusals_however_many_tokens_came(cluster, monkeypatch, nodes):
    monkeypatch.setattr(grant_sharing, "GRANT_KEYS_MAX", 64)
    monkeypatch.setattr(grant_sharing, "SHARED_MAX", 100)
    group = [cluster.add() for _ in range(nodes)]
    tasks = [asyncio.create_task(each.run()) for each in group]
    kept, revoked, expired = client(group[0], "kept"), client(group[0], "revoked"), client(group[0], "first", "job")
    for repository in OTHERS:
        for each in kept, revoked, expired:
            group[0].allow(repository, each, now())
        for each in revoked, expired:
            group[0].refuse(repository, each)
    for number in range(grant_table.CLIENTS_MAX + 10):
        for repository in OTHERS:
            group[number % nodes].allow(repository, client(group[0], str(number), "job"), now())
        await asyncio.sleep(0.5)
    for _ in range(2):
        new = cluster.add()
        learned = {tuple(new.last(repository, each) for each in (kept, revoked, expired)) for repository in OTHERS}
        assert learned == {(True, False, False)}
        await asyncio.sleep(3 * REVIEW_S)
    assert len({key for each in group for repository in OTHERS for key in advertised(each, repository)}) <= 100
    for task in tasks:
        task.cancel()


async def test_an_idle_node_reads_nothing_again_and_counts_the_owners_of_others_grants_once_per_review(cluster):
    *owners, idle = [cluster.add() for _ in range(OWNERS + 1)]
    for each in owners:
        each.allow(APP, ANN, now())
        async with running(each):
            assert advertised(each)
    idle.allow(OTHERS[0], ANN, now())
    async with running(idle):
        idle._node.holders = holders = Mock(wraps=idle._node.holders)
        idle._node.groups_grown_since = read = Mock()
        await asyncio.sleep(REVIEW_S + SAVE_S)
    assert (holders.call_count, read.call_count) == (1, 0)


# Saving.


async def test_the_file_is_written_once_after_each_change_and_not_otherwise(cluster, tmp_path):
    grants = cluster.add(tmp_path / "grants")
    async with running(grants):
        assert not cluster.saved
        grants.allow(APP, ANN, now())
        await asyncio.sleep(3 * SAVE_S)
        assert len(cluster.saved) == 1
    assert len(cluster.saved) == 1


async def test_a_large_table_is_saved_at_a_limited_rate_and_only_refusals_get_ahead_of_it(
    cluster, tmp_path, monkeypatch
):
    monkeypatch.setattr(grants_file, "BYTES_PER_S", 1)  # so that each write takes 100 s of the budget
    monkeypatch.setattr(grants_file, "AHEAD_S", 300)
    grants = cluster.add(tmp_path / "grants")
    counts = []
    async with running(grants):
        for change in (lambda each: grants.allow(each, ANN, now()), lambda each: grants.refuse(each, ANN)):
            for repository in OTHERS:
                change(repository)
                await asyncio.sleep(SAVE_S)
            counts.append(len(cluster.saved))
        await asyncio.sleep(100)
        assert [key[-1:] for key in cluster.saved[-1]] == [b"n"] * len(OTHERS)
    assert counts == [1, 4]


@pytest.mark.parametrize(
    ("change", "is_urgent"),
    [
        pytest.param(lambda grants: grants.suspend(APP, ANN), True, id="a suspension"),
        pytest.param(lambda grants: grants.refuse(APP, [ANYBODY]), False, id="a refusal without an earlier yes"),
        pytest.param(lambda grants: grants.allow(APP, ANN, now(), renewal_s=0), False, id="a renewed yes"),
    ],
)
async def test_only_the_end_of_a_yes_is_saved_ahead_of_the_rate(cluster, tmp_path, monkeypatch, change, is_urgent):
    monkeypatch.setattr(grants_file, "BYTES_PER_S", 1)
    grants = cluster.add(tmp_path / "grants")
    for repository in APP, OTHERS[0]:
        grants.allow(repository, ANN, now())
    grants.refuse(OTHERS[0], ANN)
    async with running(grants):
        change(grants)
        await asyncio.sleep(SAVE_S)
        assert len(cluster.saved) == 1 + is_urgent


async def test_a_disk_that_fills_up_again_is_reported_again(cluster, tmp_path, monkeypatch, caplog):
    full = OSError(errno.ENOSPC, "No space left")
    monkeypatch.setattr(grants_file, "write_keys", Mock(side_effect=[full, 100, full]))
    file = grants_file.GrantsFile(tmp_path / "grants", list)
    for _ in range(3):
        file.changed()
        await file.save()
    assert len(caplog.records) == 2


async def test_a_failed_write_leaves_nothing_on_a_full_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    with pytest.raises(OSError, match="No space left"):
        write_keys(tmp_path / "grants", [b"key"])
    assert not list(tmp_path.iterdir())


async def test_a_failed_save_is_repeated_and_leaves_a_file_that_allows_too_little(
    cluster, tmp_path, monkeypatch, caplog
):
    (file := tmp_path / "grants").touch()
    grants = cluster.add(file)
    caplog.clear()
    async with running(grants):
        with monkeypatch.context() as full_disk:
            full_disk.setattr(grants_file, "write_keys", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
            grants.allow(APP, ANN, now())
            await asyncio.sleep(3 * SAVE_S)
        assert (file.exists(), len(caplog.records), cluster.saved) == (True, 1, [])
        await asyncio.sleep(SAVE_S)
        assert cluster.saved == [advertised(grants)]


async def test_another_nodes_refusal_just_before_a_stop_is_saved(cluster, tmp_path):
    grants, other = cluster.add(tmp_path / "grants"), cluster.add()
    other.allow(APP, ANN, now())
    async with running(grants):
        other.refuse(APP, ANN)
    assert cluster.saved[-1] == advertised(other)


async def test_a_password_stays_known_after_a_rotation_through_the_file_and_through_the_cluster(cluster, tmp_path):
    before = cluster.add().hashes.of("word")
    async with running(cluster.add(tmp_path / "rotating", keys=(NEW, OLD))):
        (wrapped,) = cluster.saved
    write_keys(tmp_path / "rotated", wrapped)
    assert Cluster().add(tmp_path / "rotated", keys=(NEW,)).hashes.of("word")[1:] == before
    new = cluster.add(tmp_path / "new", keys=(NEW,))
    assert new.hashes.of("word")[1:] == before
    async with running(new):
        assert cluster.saved == [wrapped, wrapped]


@pytest.mark.parametrize("has_news", [False, True])
async def test_a_wrapped_key_that_is_already_saved_neither_causes_nor_prevents_a_write(cluster, tmp_path, has_news):
    rotating = cluster.add(keys=(NEW, OLD))
    write_keys(tmp_path / "grants", rotating.hashes.wrapped)
    grants = cluster.add(tmp_path / "grants", keys=(NEW,))
    if has_news:
        grants.allow(APP, ANN, now())
    async with running(rotating), running(grants):
        assert len(cluster.saved) == has_news


async def test_a_file_of_another_version_is_not_read(tmp_path):
    body = HEADER.replace(b"1", b"2") + b"\x03key"
    (tmp_path / "grants").write_bytes(body + hashlib.sha256(body).digest())
    assert not list(read_keys(tmp_path / "grants"))


async def test_the_file_is_whole_on_the_disk_before_it_replaces_the_last_one_also_after_a_crash(tmp_path, monkeypatch):
    file = tmp_path / "grants"
    (tmp_path / "grants.new").write_text("left by a crash")
    synced = []
    monkeypatch.setattr(os, "fsync", lambda _: synced.append(([*read_keys(tmp_path / "grants.new")], file.exists())))
    write_keys(file, [b"key"])
    assert synced == [([b"key"], False)]


async def test_only_the_newest_of_very_many_earlier_secrets_are_kept(monkeypatch):
    monkeypatch.setattr(password_hashes, "KEYS_MAX", 3)
    keys = [bytes([number]) * 32 for number in range(5)]
    hashes = PasswordHashes(keys[:2])
    for _ in range(2):
        hashes.learn(key for pair in pairwise(keys) for key in PasswordHashes(pair).wrapped)
    assert hashes.of("word") == PasswordHashes(keys[:3]).of("word")
    assert len(hashes.wrapped) == 2
