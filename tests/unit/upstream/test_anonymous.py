"""What the answers to an anonymous request show about a repository. The hosts are fakes."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from mirror.core.errors import RefusedError
from mirror.upstream.anonymous import Visibility, ask_anonymously
from mirror.upstream.endpoints import Endpoint
from mirror.upstream.harbor import BLOCKED
from tests.unit.pull.moving_tag import V1
from tests.unit.pull.outages.certificate_errors import UNKNOWN_CA, caused_by

PUBLIC, PRIVATE, UNKNOWN = Visibility
BEARER = (("WWW-Authenticate", 'Bearer realm="https://auth.test/token"'),)
DOWN = caused_by(ConnectionRefusedError())


async def ask(*answers, challenges=None, serves=False, may_be_deleted=False, has_served=False, **token_server):
    """Return the visibility and a blocked manifest's status. Each host answers with a status, or raises its error.

    `challenges` is the status with which the hosts name a token server.
    """
    hosts = {Endpoint(f"https://host{number}.test"): answer for number, answer in enumerate(answers)}

    async def head_at(endpoint, request):
        if challenges and request.authorization is None:
            return RefusedError(challenges, BEARER)
        if isinstance(answer := hosts[endpoint], Exception):
            raise answer
        return None if answer == 200 else RefusedError(answer)

    upstream = SimpleNamespace(
        route=lambda _request: list(hosts),
        head_at=head_at,
        has_served=lambda _endpoint: has_served,
        has_postponed_login=lambda *_: token_server.get("has_just_failed", False),
        serves_any_at=AsyncMock(return_value=serves),
        tokens=SimpleNamespace(fetch_for_check=AsyncMock(side_effect=token_server.get("error"), return_value="token")),
        condition=SimpleNamespace(was_never_reached=lambda *_: token_server.get("is_cut_off", False)),
    )
    runtime_token = AsyncMock(return_value=token_server.get("runtimes", "the runtime's"))
    visibility, refusal = await ask_anonymously(upstream, V1, runtime_token, may_be_deleted=may_be_deleted)
    return visibility, refusal and refusal.status


@pytest.mark.parametrize(
    ("answer", "options", "found"),
    [
        pytest.param(200, {}, (PUBLIC, None), id="it is served"),
        pytest.param(200, {"challenges": 401}, (PUBLIC, None), id="with a token"),
        pytest.param(200, {"challenges": 403}, (PRIVATE, None), id="a runtime answers only the challenge of a 401"),
        pytest.param(BLOCKED, {}, (PUBLIC, BLOCKED), id="Harbor blocks it"),
        pytest.param(401, {}, (PRIVATE, None), id="it needs a password"),
        pytest.param(401, {"has_just_failed": True}, (UNKNOWN, None), id="the agent could not try its own password"),
        pytest.param(400, {"serves": True}, (UNKNOWN, None), id="the request is bad"),
        pytest.param(403, {"serves": True}, (PUBLIC, 403), id="it is blocked, and others are served"),
        pytest.param(403, {}, (PRIVATE, None), id="all are refused"),
        pytest.param(403, {"serves": None, "may_be_deleted": True}, (PRIVATE, None), id="no other is listed"),
        pytest.param(404, {"serves": True}, (PUBLIC, None), id="it is deleted, and others are served"),
        pytest.param(404, {"serves": None, "may_be_deleted": True}, (PUBLIC, None), id="the last one is deleted"),
        pytest.param(404, {"serves": None, "challenges": 401}, (PRIVATE, None), id="it is hidden from a token"),
        pytest.param(404, {"may_be_deleted": True, "challenges": 401}, (PRIVATE, None), id="all are hidden"),
        pytest.param(404, {}, (UNKNOWN, None), id="a host without logins lacks it"),
    ],
)
async def test_visibility_follows_from_the_registrys_response(answer, options, found):
    assert await ask(answer, **options) == found


@pytest.mark.parametrize(
    ("answers", "options", "visibility"),
    [
        pytest.param((401, 200), {"has_served": True}, PUBLIC, id="the runtime goes on after a refusal"),
        pytest.param((DOWN, 200), {}, PUBLIC, id="and after a failure"),
        pytest.param((UNKNOWN_CA, 200), {}, UNKNOWN, id="it may trust a cache that the agent does not"),
        pytest.param((401, DOWN), {}, UNKNOWN, id="the cache may refuse everybody"),
        pytest.param((401, DOWN), {"has_served": True}, PRIVATE, id="the cache has served the agent"),
        pytest.param((401, 400), {"has_served": True}, PRIVATE, id="and the registry says nothing"),
        pytest.param((404, DOWN), {"serves": True}, UNKNOWN, id="the cache lacks the image"),
        pytest.param((403, DOWN), {"serves": True}, PUBLIC, id="the cache blocks only this image"),
    ],
)
async def test_visibility_behind_a_cache_follows_from_both_responses(answers, options, visibility):
    assert (await ask(*answers, **options))[0] is visibility


@pytest.mark.parametrize(
    ("token_server", "visibility"),
    [
        pytest.param({"error": caused_by(RefusedError(401))}, PRIVATE, id="it refuses anonymous clients"),
        pytest.param({"error": DOWN}, UNKNOWN, id="it is down"),
        pytest.param({"error": DOWN, "is_cut_off": True}, PUBLIC, id="only the runtime reaches it"),
        pytest.param({"error": DOWN, "is_cut_off": True, "runtimes": None}, UNKNOWN, id="the runtime does not either"),
        pytest.param({"error": caused_by(PermissionError()), "is_cut_off": True}, UNKNOWN, id="it is forbidden"),
    ],
)
async def test_visibility_without_a_token_follows_from_how_the_token_server_failed(token_server, visibility):
    assert await ask(200, challenges=401, **token_server) == (visibility, None)
