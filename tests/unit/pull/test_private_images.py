"""The check for private images at registries that refuse anonymous clients in different ways."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from mirror.core.content.source import Request
from mirror.core.oci import OCI_INDEX, Descriptor, Digest, Kind, Repository
from mirror.pull.policy import Policy
from mirror.pull.private_images import PrivateImages
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.simulated_time import run
from tests.support.upstreams import upstream_of

DIGEST = Digest.of(b"manifest")
ANONYMOUS_JWT = "Bearer e30.eyJzdWIiOiIifQ.signature"  # its claims are {"sub":""}


@pytest.mark.parametrize(
    ("token_status", "authorization", "endpoints", "is_checked", "is_reported"),
    [
        (200, "Bearer opaque", 1, True, True),
        (401, "Bearer opaque", 1, True, True),
        (403, "Bearer opaque", 1, True, True),
        (429, "Bearer opaque", 1, True, False),
        (503, "Bearer opaque", 1, True, False),
        (200, ANONYMOUS_JWT, 1, False, False),
        (200, "Bearer opaque", 2, False, False),
    ],
)
async def test_a_repository_is_private_only_if_an_anonymous_client_is_denied(
    token_status: int, authorization: str, endpoints: int, is_checked: bool, is_reported: bool
) -> None:
    paths = []

    async def registry(request: web.BaseRequest) -> web.Response:
        paths.append(request.path)
        if request.path == "/token":
            return web.json_response({"token": "anonymous"}, status=token_status)
        return web.Response(status=401, headers={"WWW-Authenticate": f'Bearer realm="{url}/token"'})

    async def resolve(_: Request) -> Descriptor:
        return Descriptor(OCI_INDEX, DIGEST, 8)

    async with RawTestServer(registry) as server:
        url = f"http://127.0.0.1:{server.port}"
        caches = (Endpoint(f"{url}/cache"),) * (endpoints - 1)
        async with upstream_of(Registries({"registry.test": (*caches, Endpoint(url))})) as upstream:
            images = PrivateImages(SimpleNamespace(resolve=resolve), upstream, Policy)
            repository = Repository("registry.test", "team/app")
            await images.resolve(Request(repository, Kind.MANIFEST, DIGEST, authorization=authorization))
            assert not paths, "the check is not part of the pull"
            answer = await images.answer(None)
    assert answer == {"unprotected": {"registry.test": "team/app"} if is_reported else {}}
    assert bool(paths) == is_checked


@pytest.mark.parametrize("iterations", range(5))
def test_closing_cancels_a_check_that_is_just_being_hurried(iterations: int) -> None:
    async def resolve(_: Request) -> Descriptor:
        return Descriptor(OCI_INDEX, DIGEST, 8)

    async def closing_s() -> float:
        silent = SimpleNamespace(has_mirrors=lambda _: False, authorize=lambda _: asyncio.Event().wait())
        images = PrivateImages(SimpleNamespace(resolve=resolve), silent, Policy)
        repository = Repository("registry.test", "team/app")
        await images.resolve(Request(repository, Kind.MANIFEST, DIGEST, authorization="Bearer opaque"))
        await asyncio.sleep(1)
        hurrying, begun_at = asyncio.create_task(images.answer(None)), asyncio.get_running_loop().time()
        for _ in range(iterations):
            await asyncio.sleep(0)
        await images.aclose()
        await hurrying
        return asyncio.get_running_loop().time() - begun_at

    assert run(closing_s()) == 0
