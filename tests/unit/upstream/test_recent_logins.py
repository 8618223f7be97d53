"""The login of a lookup serves only a blob that a peer is already sending, and only until it is refused."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from mirror.core.errors import RefusedError, UnavailableError
from mirror.core.oci import Repository
from mirror.upstream.challenge import basic_header
from mirror.upstream.prefetch_logins import USERNAME
from mirror.upstream.recent_logins import KEEP_S, RecentLogins
from tests.support.fakes import BLOB, FakeRegistry
from tests.support.simulated_time import run
from tests.support.stages import with_recent_login

PASSWORD = basic_header("alice", "secret")
MOVING = replace(BLOB, replaces_peer=True)


async def sent(request=MOVING, login=PASSWORD, after_s=0, is_protected=False, failure=None, pulls=1, layers=1):
    """The Authorization headers that reach the registry."""
    logins, registry = RecentLogins(lambda _: is_protected), FakeRegistry(failure=failure)
    source = with_recent_login(registry, logins)
    for _ in range(pulls):
        logins.record(replace(BLOB, authorization=login))
        await asyncio.sleep(after_s)
        await asyncio.gather(*(source.open(request) for _ in range(layers)), return_exceptions=True)
    return [each.authorization for each in registry.opened]


@pytest.mark.parametrize("login", [PASSWORD, "Bearer token"])
@pytest.mark.parametrize("after_s", [0, 60, KEEP_S - 1])
def test_a_layer_gets_the_login_also_late_in_the_pull(login, after_s):
    assert run(sent(login=login, after_s=after_s)) == [login]


@pytest.mark.parametrize(
    "options",
    [
        {"request": BLOB},
        {"request": replace(MOVING, repository=Repository(BLOB.repository.registry, "other/app"))},
        {"request": replace(MOVING, repository=Repository("other.test", BLOB.repository.name))},
        {"is_protected": True},
        {"after_s": KEEP_S + 1},
        {"login": basic_header(USERNAME, "ticket")},
    ],
    ids=["no peer sends it", "repository", "registry", "protected", "old", "prefetch"],
)
def test_no_other_request_gets_the_login(options):
    assert run(sent(**options)) == [None]


def test_a_clients_own_login_takes_precedence():
    assert run(sent(replace(MOVING, authorization="Bearer own"))) == ["Bearer own"]


@pytest.mark.parametrize(
    ("failure", "times"),
    [(RefusedError(401), 1), (RefusedError(403), 1), (RefusedError(404), 6), (UnavailableError(), 6)],
)
def test_a_refused_login_is_not_sent_again(failure, times):
    assert run(sent(failure=failure, pulls=2, layers=3)).count(PASSWORD) == times


def test_a_new_login_replaces_a_refused_one():
    async def scene():
        logins = RecentLogins(lambda _: False)
        registry = FakeRegistry(failure=RefusedError(401))
        source = with_recent_login(registry, logins)
        for login in ("Bearer expired", "Bearer new"):
            logins.record(replace(BLOB, authorization=login))
            with pytest.raises(RefusedError):
                await source.open(MOVING)
        return [each.authorization for each in registry.opened]

    assert run(scene()) == ["Bearer expired", None, "Bearer new", None]


def test_a_login_is_not_found_after_the_age_that_the_caller_allows():
    async def scene():
        logins = RecentLogins(lambda _: False)
        logins.record(replace(BLOB, authorization=PASSWORD))
        await asyncio.sleep(10)
        assert logins.find(BLOB.repository, 11).header == PASSWORD
        assert logins.find(BLOB.repository, 9) is None

    run(scene())


@pytest.mark.simulated_time
async def test_the_age_of_a_login_counts_from_its_last_lookup():
    logins = RecentLogins(lambda _: False)
    await asyncio.sleep(KEEP_S)
    logins.record(replace(BLOB, authorization=PASSWORD))
    assert logins.find(BLOB.repository, age_s_max=1)


@pytest.mark.simulated_time
async def test_in_each_pull_one_layer_tries_the_login_before_the_others_use_it_together():
    logins = RecentLogins(lambda _: False)
    source = with_recent_login(SimpleNamespace(open=lambda _: asyncio.sleep(1)), logins)
    clock = asyncio.get_running_loop().time
    took_s = []
    for is_new_pull in (True, False, True):
        if is_new_pull:
            logins.record(replace(BLOB, authorization=PASSWORD))
        begun_at = clock()
        await asyncio.gather(source.open(MOVING), source.open(MOVING))
        took_s.append(clock() - begun_at)
    assert took_s == pytest.approx([2, 1, 2], abs=0.01)
