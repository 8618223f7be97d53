"""Whose answer to an anonymous request applies. The hosts are fakes, and `test_proof.py` has what one answer proves."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from mirror.core.errors import RefusedError
from mirror.core.oci import Digest, Tag
from mirror.pull.access.anonymous import AnonymousRequests
from mirror.pull.access.proof import Fact
from mirror.pull.policy import Policy
from mirror.upstream.endpoints import Endpoint
from tests.support.gating import lone_grants, open_here_of
from tests.unit.pull.moving_tag import V1
from tests.unit.pull.outages.certificate_errors import UNKNOWN_CA, caused_by

NOTHING, ALLOWED, DENIED, BLOCKED, DELETED = Fact
BEARER = (("WWW-Authenticate", 'Bearer realm="https://auth.test/token"'),)
DOWN = caused_by(ConnectionRefusedError())
OTHER = Tag("other")


async def ask(*answers, challenges=None, serves=False, has_served=False, with_login=None, further={}, **token_server):  # noqa: B006
    """Return the facts. Each host answers with a status, or raises its error.

    `challenges` is the status with which the hosts name a token server, `with_login` the first one's answer to the
    agent's login, and `further` has the answers for other digests.
    """
    hosts = {Endpoint(f"https://host{number}.test"): answer for number, answer in enumerate(answers)}

    async def head_at(endpoint, request):
        if challenges and request.authorization is None:
            return RefusedError(challenges, BEARER)
        answer = (
            with_login
            if await login_for(None, endpoint) and endpoint.takes_login
            else further.get(request.reference, hosts[endpoint])
        )
        if isinstance(answer, Exception):
            raise answer
        return None if answer == 200 or (serves and request.reference == OTHER) else RefusedError(answer)

    async def login_for(_repository, endpoint):
        return "a login" if with_login and endpoint == next(iter(hosts)) else ""

    upstream = SimpleNamespace(
        route=lambda _request: list(hosts),
        head_at=head_at,
        greet_at=AsyncMock(return_value=401),
        tags_at=AsyncMock(return_value=[OTHER]),
        has_served=lambda _endpoint: has_served,
        logins=SimpleNamespace(login_for=login_for, has_postponed=lambda *_: token_server.get("has_just_failed")),
        tokens=SimpleNamespace(fetch_for_check=AsyncMock(side_effect=token_server.get("error"), return_value="token")),
        condition=SimpleNamespace(was_never_reached=lambda *_: token_server.get("is_cut_off", False)),
    )
    runtime_token = AsyncMock(return_value=token_server.get("runtimes", "the runtime's"))
    open_here = open_here_of(lone_grants(), Policy)
    open_here.credentials._logins[V1.repository] = ["a login"] * bool(with_login)
    requests = AnonymousRequests(upstream, open_here, runtime_token)
    return [each.proof.fact for each in await requests.ask(V1, further=list(further))]


@pytest.mark.parametrize(
    ("answer", "options", "facts"),
    [
        pytest.param(200, {}, [ALLOWED], id="it is served"),
        pytest.param(200, {"challenges": 401}, [ALLOWED], id="with a token"),
        pytest.param(200, {"challenges": 403}, [DENIED], id="a runtime answers only the challenge of a 401"),
        pytest.param(401, {}, [DENIED], id="it needs a password"),
        pytest.param(400, {"serves": True}, [], id="the request is bad"),
        pytest.param(403, {"serves": True}, [BLOCKED], id="it is blocked, and others are served"),
        pytest.param(404, {"serves": True}, [DELETED], id="it is deleted, and others are served"),
        pytest.param(404, {"challenges": 401}, [DENIED], id="it is hidden from a token"),
        pytest.param(404, {}, [], id="a host without logins lacks it"),
        pytest.param(200, {"with_login": 401}, [DENIED, ALLOWED], id="a refused login closes no public image"),
        pytest.param(401, {"with_login": 200}, [DENIED, ALLOWED], id="only that login gets it"),
        pytest.param(401, {"with_login": 401}, [DENIED, DENIED], id="that login does not either"),
        pytest.param(401, {"with_login": 401, "has_just_failed": True}, [], id="the agent could not try its login"),
    ],
)
async def test_the_registry_is_also_asked_without_the_agents_login(answer, options, facts):
    assert await ask(answer, **options) == facts


@pytest.mark.parametrize(
    ("statuses", "fact"), [((200, 404), ALLOWED), ((404, 401, 403), DENIED), ((403, 401), BLOCKED)]
)
async def test_the_first_refusal_among_further_images_decides(statuses, fact):
    further = {Digest.of(b"%d" % number): status for number, status in enumerate(statuses)}
    assert await ask(200, further=further) == [fact]


@pytest.mark.parametrize(
    ("answers", "options", "facts"),
    [
        pytest.param((401, 200), {"has_served": True}, [ALLOWED], id="the runtime goes on after a refusal"),
        pytest.param((DOWN, 200), {}, [ALLOWED], id="and after a failure"),
        pytest.param((UNKNOWN_CA, 200), {}, [], id="it may trust a cache that the agent does not"),
        pytest.param((401, DOWN), {}, [], id="the cache may refuse everybody"),
        pytest.param((401, DOWN), {"has_served": True}, [DENIED], id="the cache has served the agent"),
        pytest.param((401, 400), {"has_served": True}, [DENIED], id="and the registry says nothing"),
        pytest.param((404, DOWN), {"serves": True}, [], id="the cache lacks the image"),
        pytest.param((403, DOWN), {"serves": True}, [BLOCKED], id="the cache blocks only this image"),
        pytest.param((401, 200), {"with_login": 200}, [ALLOWED] * 2, id="a public image behind a cache's login"),
        pytest.param((401, 401), {"with_login": 200}, [DENIED, ALLOWED], id="a private one"),
        pytest.param((401, DOWN), {"with_login": 200, "has_served": True}, [ALLOWED], id="only that cache answers"),
    ],
)
async def test_behind_a_cache_the_facts_follow_from_both_responses(answers, options, facts):
    assert await ask(*answers, **options) == facts


@pytest.mark.parametrize(
    ("token_server", "facts"),
    [
        pytest.param({"error": caused_by(RefusedError(401))}, [DENIED], id="it refuses anonymous clients"),
        pytest.param({"error": DOWN}, [], id="it is down"),
        pytest.param({"error": DOWN, "is_cut_off": True}, [ALLOWED], id="only the runtime reaches it"),
        pytest.param({"error": DOWN, "is_cut_off": True, "runtimes": None}, [], id="the runtime does not either"),
        pytest.param({"error": caused_by(PermissionError()), "is_cut_off": True}, [], id="it is forbidden"),
    ],
)
async def test_without_a_token_the_facts_follow_from_how_the_token_server_failed(token_server, facts):
    assert await ask(200, challenges=401, **token_server) == facts
