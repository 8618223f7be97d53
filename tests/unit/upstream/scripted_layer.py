"""A layer, scripted responses that serve it, and a registry client that reads it."""

import asyncio

from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.source import Request, read_all
from mirror.core.oci import Digest, Kind, Repository
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from mirror.upstream.source import Upstream
from tests.support.serving import Heard, Script, answering
from tests.support.upstreams import upstream_of

REGISTRY = "registry.test"
REPOSITORY = Repository(REGISTRY, "team/app")
LAYER = bytes(range(256)) * 1000


def blob(data: bytes, **fields: object) -> Request:
    return DownloadRequest(REPOSITORY, Kind.BLOB, Digest.of(data), **fields)  # type: ignore[arg-type]


def by_method(head: Script, get: Script) -> Script:
    async def script(heard: Heard, writer: asyncio.StreamWriter) -> None:
        await (head if heard.method == "HEAD" else get)(heard, writer)

    return script


def giving(data: bytes, *headers: str) -> Script:
    headers = (f"Content-Length: {len(data)}", *headers)
    return by_method(answering("200 OK", headers), answering("200 OK", headers, data))


async def read(upstream: Upstream, request: Request) -> bytes:
    content = await upstream.open(request)
    return await read_all(content.body, 100_000_000)


def behind(cache: str, registry: str) -> Upstream:
    """The registry, and before it a cache that containerd's own files name."""
    registries = Registries({})
    taken = ExistingHosts((Endpoint(cache, lets_log_in=True),), Endpoint(registry))
    registries.replace({}, {REGISTRY: taken})
    return upstream_of(registries)
