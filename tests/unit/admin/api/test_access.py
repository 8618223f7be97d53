"""The local API answers only the operator, and a command gets in with what its user has."""

import asyncio
import json
import os
from contextlib import asynccontextmanager

import aiohttp
import pytest
from starlette.responses import JSONResponse

from gossip import ClusterSecret
from mirror.admin.api import access
from mirror.admin.api.command_auth import TOKEN_HEADER
from mirror.cli import run
from mirror.push.token import PushTokens
from tests.support.refusals import Refusals
from tests.support.serving import serving

SECRET = ClusterSecret(b"s" * 32)
TOKEN = PushTokens(SECRET).current
ANSWER = JSONResponse({"name": "node-a", "here": True, "everywhere": True})
READS = ["GET /-/api/images", "GET /-/%61pi/events", "GET /-/mirroring", "GET /-/prefetch?here", "POST /-/prefetch"]
COMMANDS = ["POST /-/mirroring?on=false", "POST /-/invalidate?image=a:1"]
OPEN = ["GET /-/", "GET /-/page.js", "GET /readyz", "GET /v2/", "GET /-/token", "GET /-/registry-token/a/b"]
OWN_USER, OTHER_USER = 1000, 1001


@pytest.fixture
def agent(monkeypatch):
    """Return a context that runs an agent's middleware, whose clients belong to `user`."""
    for name in ("SKVALLER_SECRET_FILE", "SKVALLER_PUSH_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SKVALLER_CONFIG", os.devnull)
    monkeypatch.setattr(os, "geteuid", lambda: OWN_USER)

    @asynccontextmanager
    async def running(user=OTHER_USER, secret=SECRET, *, has_push=True):
        monkeypatch.setattr(access, "read_user", lambda _: asyncio.sleep(0, user))
        app = access.OperatorMiddleware(ANSWER, observer=Refusals(), name="node-a", secret=secret, has_push=has_push)
        async with serving(app) as url:
            yield url

    return running


async def admitted(url: str, headers=None) -> list[str]:
    found = []
    async with aiohttp.ClientSession(headers=headers) as session:
        for request in [*OPEN, *READS, *COMMANDS]:
            method, path = request.split()
            async with session.request(method, url + path) as response:
                assert response.status in {200, 403}
                found += [request] if response.ok else []
    return found


@pytest.mark.parametrize("secret", [SECRET, None])
@pytest.mark.parametrize(("user", "is_operator"), [(0, True), (OWN_USER, True), (OTHER_USER, False), (None, False)])
async def test_only_root_and_the_agents_user_get_in_without_credentials(agent, secret, user, is_operator):
    async with agent(user, secret) as url:
        assert await admitted(url) == ([*OPEN, *READS, *COMMANDS] if is_operator else OPEN)


@pytest.mark.parametrize(("token", "has_push"), [(TOKEN, True), (TOKEN, False), (TOKEN + "0", True)])
async def test_the_push_token_allows_reading_and_prefetching_while_push_is_on(agent, token, has_push):
    async with agent(has_push=has_push) as url:
        is_valid = has_push and token == TOKEN
        assert await admitted(url, {TOKEN_HEADER: token}) == ([*OPEN, *READS] if is_valid else OPEN)


async def test_a_browser_is_told_how_to_open_the_page(agent):
    async with agent() as url, aiohttp.request("GET", f"{url}/-/api/status", headers={"Sec-Fetch-Mode": "cors"}) as got:
        assert "page_token_file" in (await got.json())["error"]


@pytest.mark.slow
async def test_a_command_gets_in_with_the_secret_and_otherwise_says_how(agent, tmp_path, monkeypatch, capsys):
    (tmp_path / "right").write_text("s" * 32)
    (tmp_path / "wrong").write_text("t" * 32)
    async with agent() as url:

        async def switch(*more: str) -> int:
            return await asyncio.to_thread(run, ["mirroring", "off", "--agent", url, *more])

        assert await switch() == 1
        assert "Run this with sudo" in capsys.readouterr().err
        assert await switch("--secret-file", str(tmp_path / "wrong")) == 1
        assert "this secret or push token does not allow that" in capsys.readouterr().err
        assert await switch("--secret-file", str(tmp_path / "right")) == 0
        monkeypatch.setenv("SKVALLER_PUSH_TOKEN", TOKEN)
        assert await switch() == 1
        assert await asyncio.to_thread(run, ["mirroring", "--agent", url]) == 0
        monkeypatch.setenv("SKVALLER_SECRET_FILE", str(tmp_path / "right"))
        assert await switch() == 0


@pytest.mark.slow
async def test_the_doctor_says_that_it_was_refused_instead_of_blaming_the_agent(agent, capsys):
    async with agent() as url:
        assert await asyncio.to_thread(run, ["doctor", "--json", "--agent", url]) == 2
    [finding] = json.loads(capsys.readouterr().out)
    assert "sudo" in finding["what"]
