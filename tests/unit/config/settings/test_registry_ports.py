"""Ports that each serve one registry: parsing the setting, and the responses on such a port."""

import asyncio
from collections.abc import Awaitable, Callable

import aiohttp
import pytest

from mirror.config.settings.registry_ports import REGISTRY_PORTS_MAX, RegistryPort, read_registry_ports
from mirror.config.settings.settings import Settings
from mirror.core.content.source import Content, Request
from mirror.core.errors import RefusedError
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST, Descriptor, Digest, Repository
from mirror.core.options import SettingsError
from mirror.pull.oci_api.endpoints import create_registry
from mirror.upstream import source as upstream_module
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.client_app import client_registry
from tests.support.ports import free_port
from tests.support.serving import Heard, Script, answering, scripted, serving
from tests.support.upstreams import upstream_of

REGISTRY = "registry.test"
CHALLENGE = 'Bearer realm="https://auth.test/token",service="registry"'


def test_registry_ports_are_parsed_and_formatted() -> None:
    ports = read_registry_ports("docker.io=29996, reg.example:5000=29997 [::1]:5000=29998")
    assert ports == (
        RegistryPort("docker.io", 29996),
        RegistryPort("reg.example:5000", 29997),
        RegistryPort("[::1]:5000", 29998),
    )
    assert read_registry_ports(",".join(map(str, ports))) == ports
    assert read_registry_ports("") == ()


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("docker.io", "NAME=PORT"),
        ("29996", "NAME=PORT"),
        ("=29996", "NAME=PORT"),
        ("docker.io=x", "65535"),
        ("docker.io=0", "65535"),
        ("a/b=1", "NAME=PORT"),
        ("a.io=1,a.io=2", "one port for each"),
        (",".join(f"r{number}.io={number + 1}" for number in range(REGISTRY_PORTS_MAX + 1)), "at most"),
    ],
)
def test_an_invalid_value_is_refused_with_what_is_allowed(text: str, said: str) -> None:
    with pytest.raises(ValueError, match=said):
        read_registry_ports(text)


@pytest.mark.parametrize("ports", [(29991,), (30001, 30001)])
def test_registry_ports_must_differ_from_all_other_ports(ports: tuple[int, ...]) -> None:
    each = tuple(RegistryPort(f"r{number}.io", port) for number, port in enumerate(ports))
    with pytest.raises(SettingsError, match="must differ"):
        Settings(registry_ports=each)


class RecordingSource:
    """A source that records its requests and refuses them with 404."""

    def __init__(self) -> None:
        self.requests: list[Request] = []

    async def resolve(self, request: Request) -> Descriptor:
        self.requests.append(request)
        raise RefusedError(404)

    async def open(self, request: Request) -> Content:
        self.requests.append(request)
        raise RefusedError(404)


async def get(
    source: RecordingSource, path: str, greet: Callable[[str | None], Awaitable[None]] | None = None
) -> tuple[int, str]:
    """The status and the challenge with which the port of `REGISTRY` responds."""
    app = client_registry(source, Metrics().listener("client"), itself=REGISTRY, greet=greet)
    async with serving(app) as base, aiohttp.ClientSession() as session:
        async with session.get(f"{base}{path}", headers={"Authorization": "Bearer x"}) as response:
            return response.status, response.headers.get("WWW-Authenticate", "")


async def test_requests_on_the_port_go_to_its_registry_and_cannot_fall_back() -> None:
    source = RecordingSource()
    await get(source, "/v2/library/nginx/manifests/v1")
    await get(source, f"/v2/docker.io/app/blobs/{Digest.of(b'x')}")
    repositories = [request.repository for request in source.requests]
    assert repositories == [Repository(REGISTRY, "library/nginx"), Repository(REGISTRY, "docker.io/app")]
    assert [(request.all_or_nothing, request.authorization) for request in source.requests] == [(True, "Bearer x")] * 2


async def test_several_accept_headers_are_joined_into_one() -> None:
    source = RecordingSource()
    kinds = [OCI_MANIFEST, DOCKER_MANIFEST, f"{DOCKER_MANIFEST.replace('v2', 'v1')}", DOCKER_LIST, OCI_INDEX, "*/*"]
    app = create_registry(source, Metrics().listener("client"), itself=REGISTRY)
    async with serving(app) as base, aiohttp.ClientSession() as session:
        headers = [("Accept", kind) for kind in kinds]
        async with session.get(f"{base}/v2/library/nginx/manifests/v1", headers=headers) as response:
            assert response.status == 404
    assert [request.accept for request in source.requests] == [", ".join(kinds)]


async def test_the_version_check_returns_the_registrys_own_challenge() -> None:
    heard = []

    async def greet(authorization: str | None) -> None:
        heard.append(authorization)
        raise RefusedError(401, (("WWW-Authenticate", CHALLENGE),), b"no")

    assert await get(RecordingSource(), "/v2/", greet) == (401, CHALLENGE)
    assert heard == ["Bearer x"]
    assert await get(RecordingSource(), "/v2/") == (200, "")


@pytest.mark.parametrize(
    ("answer", "challenge"),
    [
        (answering("401 Unauthorized", [f"WWW-Authenticate: {CHALLENGE}", "Content-Length: 0"]), CHALLENGE),
        (answering("200 OK", ["Content-Length: 2"], b"{}"), None),
        (answering("404 Not Found", ["Content-Length: 0"]), None),
        (answering("500 Oh", ["Content-Length: 0"]), None),
    ],
)
async def test_a_registry_is_asked_for_its_challenge_with_the_clients_own_header(
    answer: Script, challenge: str | None
) -> None:
    async with scripted(answer) as server:
        async with upstream_of(Registries({REGISTRY: (Endpoint(server.url),)})) as upstream:
            found = None
            try:
                await upstream.greet(REGISTRY, "Bearer x")
            except RefusedError as refusal:
                found = dict(refusal.headers)["WWW-Authenticate"]
    assert found == challenge
    assert (server.heard[0].path, server.heard[0].headers["authorization"]) == ("/v2/", "Bearer x")


async def test_an_unresponsive_registry_causes_no_challenge(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def silent(_: Heard, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(30)

    monkeypatch.setattr(upstream_module, "GREETING_S_MAX", 0.1)
    async with scripted(silent) as server:
        for url in (server.url, f"http://127.0.0.1:{free_port()}"):
            async with upstream_of(Registries({REGISTRY: (Endpoint(url),)})) as upstream:
                await upstream.greet(REGISTRY, None)
