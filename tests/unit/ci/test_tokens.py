"""When a job agent uses the operator's account, with a registry whose tokens the test controls."""

import asyncio
from dataclasses import replace

import pytest

from mirror.ci.tokens import AuthenticatedRegistries
from mirror.core.errors import OverQuotaError, RefusedError, UnavailableError
from mirror.upstream.accounts import Accounts
from mirror.upstream.error_responses import REDIRECTED_HEADER
from tests.support.fakes import BLOB

CONFIRMED = replace(BLOB, confirmed_public=True)


class Hub:
    """It answers a request with the name of the account that made it."""

    def __init__(self, login: str = "paid") -> None:
        self.login, self.logins, self.owners, self.failures = login, [], {}, {}
        self.challenge = (("WWW-Authenticate", 'Bearer realm="https://auth.test/token"'),)
        self.accounts, self.tokens = Accounts(), self
        self.source = AuthenticatedRegistries(self, lambda _: asyncio.sleep(0, self.login))

    async def job_agent_login(self, find_login, repository, _challenge):
        return await find_login(repository)

    async def token(self, _registry, _challenge, login):
        self.logins.append(login)
        await asyncio.sleep(0)
        if login == "wrong":
            raise UnavailableError("the token server answered 401")
        self.owners[f"Bearer {len(self.logins)}"] = login or "anonymous"
        return str(len(self.logins))

    async def open(self, request):
        if (account := self.owners.get(request.authorization)) is None:
            raise RefusedError(401, self.challenge)
        if account in self.failures:
            raise self.failures[account]
        return account


async def test_jobs_share_a_token_also_when_it_has_expired() -> None:
    hub = Hub()
    for count in (1, 2):
        assert set(await asyncio.gather(*(hub.source.open(CONFIRMED) for _ in range(40)))) == {"paid"}
        assert hub.logins == ["paid"] * count
        hub.owners.clear()


async def test_other_requests_never_get_the_accounts_token() -> None:
    hub = Hub()
    await hub.source.open(CONFIRMED)
    with pytest.raises(RefusedError):
        await hub.source.open(BLOB)
    assert await hub.source.anonymous.ask(hub.open, BLOB) == "anonymous"


async def test_a_wrong_password_is_tried_once_and_a_corrected_one_at_once(caplog) -> None:
    hub = Hub("wrong")
    assert [await hub.source.open(CONFIRMED) for _ in range(3)] == ["anonymous"] * 3
    assert hub.logins == ["wrong", None]
    assert "job_auth_file" in caplog.text
    hub.login = "paid"
    assert await hub.source.open(CONFIRMED) == "paid"


@pytest.mark.parametrize("failure", [RefusedError(403), OverQuotaError("429")])
async def test_an_object_that_the_account_cannot_get_is_downloaded_anonymously(failure) -> None:
    hub = Hub()
    hub.failures["paid"] = failure
    assert await hub.source.open(CONFIRMED) == "anonymous"


async def test_a_host_that_the_registry_redirects_to_gets_no_password() -> None:
    hub = Hub()
    hub.challenge += ((REDIRECTED_HEADER, "cdn.test"),)
    assert await hub.source.open(CONFIRMED) == "anonymous"
    assert hub.logins == [None]
