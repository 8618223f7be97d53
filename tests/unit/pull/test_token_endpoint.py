"""What a client gets when it asks the agent for a token."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from mirror.core.errors import UnavailableError
from mirror.pull import next_secret, token_answers, token_rejections
from mirror.upstream.challenge import Challenge, basic_header
from mirror.upstream.prober import Prober
from mirror.upstream.tokens import Tokens
from tests.support.accounts import accounts
from tests.unit.push.agents import agents, manifest

TAG = "/v2/app/manifests/v1?ns=real.test"
OPEN = 'authorize = "open"'


@asynccontextmanager
async def relaying(directory, scheme="Bearer", rule="", *, push=True):
    """Yield an agent, its registry, and the challenge that a client gets."""
    async with accounts(scheme, "right", manifest()) as registry:
        (file := directory / "rules.toml").write_text(f'[registries."real.test"]\nurl = "{registry.url}"\n{rule}')
        async with agents(directory, file=file, push=push) as (agent,):
            yield agent, registry, Challenge.find((await agent.send("HEAD", TAG, token="")).headers.items())


async def ask(agent, challenge, method, password):
    form = {"grant_type": "password", "scope": challenge.scope, "username": "ann", "password": password}
    if method == "POST":
        request = agent.session.post(challenge.realm, data=form)
    else:
        request = agent.session.get(challenge.url, headers={"Authorization": basic_header("ann", password)})
    async with request as response:
        return response.status, await response.json()


@pytest.mark.slow
async def test_the_client_gets_the_token_servers_status_and_lifetime_and_a_refused_request_is_not_repeated(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(token_answers, "REDIRECT_AFTER_S", 60)
    monkeypatch.setattr(token_rejections, "REFUSED_S", 60)
    async with relaying(tmp_path) as (agent, registry, challenge):
        assert [(await ask(agent, challenge, method, "wrong"))[0] for method in ("POST", "GET", "GET")] == [401] * 3
        assert registry.passwords == ["wrong", "wrong"]
        for method in ("POST", "GET"):
            for registry.token_status in (500, 503, 429, 200):
                status, answer = await ask(agent, challenge, method, "right")
                assert status == registry.token_status
            assert answer == {"token": registry.url, "access_token": registry.url, "expires_in": 77}


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["", OPEN], ids=["private", "open"])
async def test_a_client_is_redirected_to_a_token_server_that_fails_only_the_agent(tmp_path, monkeypatch, rule):
    statuses = [403, 403]

    async def relay_token(*_):
        if statuses:
            return statuses.pop(), {}
        if rule == OPEN:  # the answer could change no grant, so the agent does not wait for its request to end
            await asyncio.Event().wait()
        raise UnavailableError("the token server does not answer")

    monkeypatch.setattr(token_answers, "REDIRECT_AFTER_S", 0.01)
    monkeypatch.setattr(Tokens, "pass_on", relay_token)
    async with relaying(tmp_path, rule=rule) as (agent, _, challenge):
        assert [(await ask(agent, challenge, "POST", "right"))[0] for _ in range(3)] == [200] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("scheme", "rule"), [("Basic", ""), ("Basic", OPEN), ("Bearer", OPEN)])
async def test_the_challenge_is_unchanged_if_the_agent_sees_the_password_anyway_or_does_not_need_it(
    tmp_path, scheme, rule
):
    async with relaying(tmp_path, scheme, rule, push=False) as (_, registry, challenge):
        assert (challenge and challenge.realm) == (None if scheme == "Basic" else f"{registry.url}/token")


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["Basic", "Bearer"])
async def test_the_agents_own_token_grants_nothing_and_carries_no_push_token(tmp_path, scheme):
    async with relaying(tmp_path, scheme, 'refused = "keep"') as (agent, registry, challenge):
        for password, expected in ((agent.token, 401), ("wrong", 401), ("right", 200)):
            token = (await ask(agent, challenge, "POST", password))[1]["access_token"]
            answer = await agent.send("HEAD", TAG, token=token)
            assert (answer.status, answer.headers.get("WWW-Authenticate")) == (expected, None)
    assert registry.passwords[:2] == ["wrong", "right"]
    assert registry.tokens <= {registry.url}


@pytest.mark.slow
@pytest.mark.parametrize("anonymous", [200, 403])
async def test_with_keep_an_expired_secret_fails_unless_its_retry_shows_that_there_is_no_other(
    tmp_path, monkeypatch, anonymous
):
    async def statuses(*passwords):
        return [(await ask(agent, challenge, "POST", each))[0] for each in passwords]

    monkeypatch.setattr(next_secret, "SAME_PULL_S", 60)
    monkeypatch.setattr(token_answers, "PROBE_S_MAX", 60)
    async with relaying(tmp_path, "Bearer", 'refused = "keep"') as (agent, registry, challenge):
        registry.issue = lambda password, _scope: {"right": 200, "": anonymous}.get(password, 401)
        assert await statuses("expired", "expired", "right") == [401, 401, 200]
        monkeypatch.setattr(next_secret, "SAME_PULL_S", 0)
        assert await statuses("expired", "right") == [401, 200], "the next pod"
        assert await statuses("expired", "expired") == [401, 200], "the login service is down"


@pytest.mark.slow
async def test_with_keep_a_refused_password_fails_no_pull_while_the_registry_fails_too(tmp_path, monkeypatch):
    monkeypatch.setattr(Prober, "probe", lambda *_: asyncio.sleep(0, UnavailableError("500")))
    async with relaying(tmp_path, "Bearer", 'refused = "keep"') as (agent, registry, challenge):
        registry.issue = lambda password, _scope: 401 if password else 200
        assert (await ask(agent, challenge, "POST", "right"))[0] == 200
