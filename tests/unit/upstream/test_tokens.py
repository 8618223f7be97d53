"""What a token server gets from the agent."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from mirror.core.errors import UnavailableError
from mirror.upstream.challenge import Challenge, basic_header
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from mirror.upstream.token_request import TokenRequest
from tests.support.upstreams import upstream_of

REGISTRY = "registry.test"
LOGIN = basic_header("ann", "sécret &=")
FORM = (("username", "ann"), ("password", "sécret &="), ("scope", "repository:app:pull"), ("client_id", "any"))
CONTAINERD = "containerd/v2.4.4"
KEY = ("X-Key", "1")
HEADERS = (KEY, ("Authorization", "Basic operator"))


@asynccontextmanager
async def token_server(*, has_tls=False, has_policy=False):
    """Yield `Tokens`, the URL of a server without TLS, and its requests. The path `/STATUS` redirects to `/v2`.

    With `has_tls`, the registry is another server with TLS. Otherwise it is the same one.
    """
    heard = []

    async def answer(request):
        form = tuple((await request.post()).items())
        heard.append(SimpleNamespace(method=request.method, target=request.path_qs, headers=request.headers, form=form))
        if request.path[1:].isdigit():
            return web.Response(status=int(request.path[1:]), headers={"Location": "/v2"})
        return web.json_response({"access_token": "t"})

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    async with TestServer(application) as server:
        url = f"http://127.0.0.1:{server.port}"
        itself = Endpoint(f"https://{REGISTRY}" if has_tls else url, headers=HEADERS)
        registries = Registries({REGISTRY: (itself,), "auth.test": (Endpoint(url),)})
        async with upstream_of(registries, has_destination_policy=lambda: has_policy) as upstream:
            yield upstream.tokens, url, heard


async def test_a_post_stays_a_post_with_its_form_its_user_agent_and_the_hosts_headers():
    async with token_server() as (tokens, url, heard):
        status, _ = await tokens.pass_on(REGISTRY, TokenRequest(f"{url}/v2", (), FORM, None, CONTAINERD))
    (post,) = heard
    assert (status, post.method, post.target, post.form) == (200, "POST", "/v2", FORM)
    assert [post.headers.get(name) for name in ("User-Agent", "X-Key", "Authorization")] == [CONTAINERD, "1", None]


@pytest.mark.parametrize(
    ("status", "method", "form"), [(301, "GET", ()), (302, "GET", ()), (307, "POST", FORM), (308, "POST", FORM)]
)
async def test_a_post_follows_a_redirect_as_it_does_in_containerd(status, method, form):
    async with token_server() as (tokens, url, heard):
        await tokens.pass_on(REGISTRY, TokenRequest(f"{url}/{status}", (), FORM))
    assert (heard[1].method, heard[1].form, "Content-Type" in heard[1].headers) == (method, form, bool(form))


@pytest.mark.parametrize("scope", ["repository:app:push,pull", "repository:a:push repository:b:pull"])
async def test_the_hosts_headers_get_a_client_no_token_for_a_push(scope):
    async with token_server() as (tokens, url, heard):
        await tokens.pass_on(REGISTRY, TokenRequest(url, (("scope", scope),)))
    assert "X-Key" not in heard[0].headers


async def test_the_check_for_a_public_repository_names_its_client():
    async with token_server(has_tls=True) as (tokens, url, heard):
        assert await tokens.fetch_for_check(REGISTRY, Challenge(url), CONTAINERD) == "t"
    assert heard[0].headers["User-Agent"] == CONTAINERD


async def test_a_token_server_without_tls_gets_a_clients_password_but_none_that_the_agent_holds():
    async with token_server(has_tls=True) as (tokens, url, heard):
        await tokens.pass_on(REGISTRY, TokenRequest(url, authorization=LOGIN))
        await tokens.fetch(REGISTRY, Challenge(url), None)
        with pytest.raises(UnavailableError, match="without TLS"):
            await tokens.fetch(REGISTRY, Challenge(url), None, header=LOGIN)
    assert [each.headers.get("Authorization") for each in heard] == [LOGIN, None]


async def test_the_destination_policy_keeps_containerds_password_from_a_token_server_without_tls():
    async with token_server(has_tls=True, has_policy=True) as (tokens, url, heard):
        with pytest.raises(UnavailableError, match="destination policy"):
            await tokens.pass_on(REGISTRY, TokenRequest(url, (), FORM, None, CONTAINERD))
    assert heard == []


ITSELF = Endpoint(f"https://{REGISTRY}", headers=HEADERS)
CACHE = Endpoint("https://cache.corp", headers=HEADERS)


@pytest.mark.parametrize(
    ("named_by", "realm", "expected"),
    [
        (ITSELF, "https://auth.test/token", (KEY,)),
        (CACHE, "https://cache.corp/token", (KEY,)),
        (CACHE, "https://auth.test/token", ()),
        (ITSELF, f"http://{REGISTRY}/token", ()),
        (None, "https://auth.test/token", ()),
    ],
)
def test_a_hosts_headers_go_only_to_its_own_token_server_and_never_leave_tls(named_by, realm, expected):
    registries = Registries({}, {REGISTRY: ExistingHosts((CACHE,), ITSELF)})
    if named_by:
        registries.challenged(REGISTRY, named_by, realm)
    assert registries.token_server(REGISTRY, realm).headers == expected
