"""Every local user may read the agent's certificate, but only root and the agent's user change its key."""

import json
import os
from unittest.mock import AsyncMock

import pytest
from starlette.requests import Request
from starlette.routing import Router

from mirror.admin.api import certificate
from mirror.admin.api.caller import read_user
from mirror.admin.api.certificate import certificate_route
from mirror.config.runtimes.agent_key import PATH, ServedKey
from mirror.core.key_pair import KeyPair
from tests.support.fake_edges import call
from tests.support.quick_keys import quick_pair


@pytest.fixture
def ask(monkeypatch):
    monkeypatch.setattr(KeyPair, "generate", quick_pair)

    async def ask(key, method, user):
        monkeypatch.setattr(certificate, "read_user", AsyncMock(return_value=user))
        response = await call(Router([certificate_route(key)]), method, PATH, {})
        return json.loads(await response.read())["certificate"]

    return ask


@pytest.mark.parametrize("encrypt", [True, False])
@pytest.mark.parametrize(
    ("method", "user", "changes"),
    [
        pytest.param("POST", 0, True, id="root"),
        pytest.param("POST", os.geteuid(), True, id="the agent's user"),
        pytest.param("POST", os.geteuid() + 1, False, id="another user"),
        pytest.param("POST", None, False, id="a client on another machine"),
        pytest.param("GET", 0, False, id="a dry run"),
    ],
)
async def test_only_a_post_by_root_or_the_agents_user_makes_or_removes_the_key(
    ask, tmp_path, method, user, changes, encrypt
):
    file = tmp_path / "epoch.tls"
    if not encrypt:
        pair = quick_pair()
        file.write_text(pair.certificate + pair.key)
    answer = await ask(ServedKey(file, encrypt=encrypt), method, user)
    assert bool(answer) == file.exists() == (changes == encrypt)


async def test_an_agent_without_a_place_for_a_key_has_no_certificate(ask):
    assert await ask(ServedKey(None, encrypt=True), "POST", 0) == ""


@pytest.mark.parametrize("known", ["client", "server"])
async def test_a_connection_without_both_addresses_has_no_user(known):
    assert await read_user(Request({"type": "http", known: ("127.0.0.1", 1)})) is None
