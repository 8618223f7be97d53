"""The push token never reaches a registry or its token server, and other credentials still do."""

import base64
import json
import re
from urllib.parse import urlencode

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from mirror.core.oci import Digest
from tests.support.ports import free_port
from tests.unit.push.agents import agents

BLOB = b"a layer of a registry"
PATH = f"app/blobs/{Digest.of(BLOB)}"


def basic(login):
    return {"Authorization": "Basic " + base64.b64encode(login.encode()).decode()}


@pytest.fixture
async def registry():
    """A registry that wants a token, with its token server. `seen` has all credentials that either received."""

    async def answer(request):
        scheme, _, value = request.headers.get("Authorization", "").partition(" ")
        login = base64.b64decode(value).decode() if scheme == "Basic" else value
        form = await request.post()
        server.seen.append(f"{request.path_qs} {login} {dict(form)}")
        if request.path == "/token":
            assert (request.query["tenant"], (request.query.get("scope") or form["scope"])) == ("7", "app:pull")
            password = form.get("password") or login.partition(":")[2]
            tokens = {"": "anonymous", "right": "of-alice"}
            return web.json_response({"token": tokens[password]}) if password in tokens else web.Response(status=401)
        if scheme == "Bearer":
            return web.Response(body=BLOB)
        return web.Response(status=401, headers={"WWW-Authenticate": server.challenge})

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    async with TestServer(application) as server:
        server.seen, server.location = [], f"http://127.0.0.1:{server.port}"
        server.challenge = f'Bearer realm="{server.location}/token?tenant=7",service="s",scope="app:pull"'
        yield server


@pytest.fixture
async def agent(tmp_path, registry):
    port = free_port()
    flags = {"registries": f"real.test={registry.location}", "registry_ports": f"real.test={port}"}
    async with agents(tmp_path, **flags) as (only,):
        own = f"http://127.0.0.1:{port}/v2/"
        only.ways = [f"{only.url}/v2/{PATH}?ns=real.test", f"{only.url}/v2/real.test/{PATH}", own + PATH, own]
        yield only


async def log_in(agent, url, user, password, *, post):
    """Answer a challenge as containerd does: by POST if `post`, and else or then by GET. Returns the token or None."""
    async with agent.session.get(url) as response:
        fields = dict(re.findall(r'(\w+)="([^"]*)"', response.headers["WWW-Authenticate"]))
    realm = fields.pop("realm")
    if post:
        async with agent.session.post(realm, data=fields | {"username": user, "password": password}) as response:
            if response.status == 200:
                return (await response.json())["token"]
    headers = basic(f"{user}:{password}") if password else {}
    async with agent.session.get(f"{realm}?{urlencode(fields | {'account': user})}", headers=headers) as response:
        return (await response.json())["token"] if response.status == 200 else None


@pytest.mark.slow
async def test_a_client_that_is_logged_in_to_the_agent_gets_an_anonymous_token_on_every_port(agent, registry):
    for url in agent.ways:
        for post in (False, True):
            assert await log_in(agent, url, "push", agent.token, post=post) == "anonymous"
            assert await log_in(agent, url, agent.token, "swapped", post=post) == "anonymous"
        for headers in (basic(f"push:{agent.token}"), basic(f"{agent.token}:"), {"Authorization": agent.token}):
            async with agent.session.get(url, headers=headers) as response:
                assert response.status == 401
    assert not [each for each in registry.seen if "skvaller-push" in each]


@pytest.mark.slow
async def test_other_clients_get_what_the_token_server_gives_them(agent):
    for url in agent.ways:
        assert await log_in(agent, url, "", "", post=False) == "anonymous"
        for post in (False, True):
            assert await log_in(agent, url, "alice", "right", post=post) == "of-alice"
            assert await log_in(agent, url, "alice", "wrong", post=post) is None
    assert (await agent.send("GET", f"/v2/real.test/{PATH}", token="of-alice")).body == BLOB


@pytest.mark.slow
async def test_no_form_of_a_challenge_shows_a_client_the_registrys_realm(agent, registry):
    realm = f"{registry.location}/token"
    for registry.challenge, expected in [
        (f'bEaReR  realm={realm}, error="invalid_token"', r'Bearer realm="OURS",error="invalid_token"'),
        (f'Basic realm="a", Bearer realm="{realm}", Bearer realm="{realm}"', r'Bearer realm="OURS"'),
        (f'Bearer realm="{realm}",service="\\",realm=\\"x"', r'Bearer realm="OURS",service=",realm=x"'),
        ('Bearer realm="real.test/token"', ""),
        ('Basic realm="registry"', 'Basic realm="registry"'),
    ]:
        # The agent repeats a repository's challenge for a minute, so each form gets a repository of its own.
        path = f"/v2/real.test/form{len(registry.seen)}/{PATH}"
        relayed = (await agent.send("GET", path, token="")).headers.get("WWW-Authenticate", "")
        assert re.sub(f'{agent.url}/-/registry-token/[^"]+', "OURS", relayed) == expected


@pytest.mark.slow
async def test_a_client_cannot_name_a_token_server(agent, registry):
    challenge = (await agent.send("GET", f"/v2/real.test/{PATH}", token="")).headers["WWW-Authenticate"]
    signed = challenge.split('"')[1].removeprefix(agent.url).rpartition("/")[0]
    other = base64.urlsafe_b64encode(f"real.test {registry.location}/other".encode()).decode()
    for path in (f"{signed}/{other}", "/-/registry-token/", "/-/registry-token/%C3%A9/%FF"):
        answer = await agent.send("GET", path, headers=basic("alice:right"))
        assert (answer.status, json.loads(answer.body)["errors"][0]["code"]) == (404, "DENIED")
    assert not [each for each in registry.seen if "/other" in each]
