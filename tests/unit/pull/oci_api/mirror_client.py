"""A client of the OCI API in front of a registry."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import aiohttp

from mirror.core.observability.metrics import Metrics
from mirror.pull.oci_api.endpoints import create_registry
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.serving import Scripted, serving
from tests.support.upstreams import upstream_of


@asynccontextmanager
async def mirror_of(server: Scripted) -> AsyncGenerator[aiohttp.ClientSession]:
    """A client of a mirror of a registry."""
    async with upstream_of(Registries({"registry.test": (Endpoint(server.url),)})) as upstream:
        app = create_registry(upstream, Metrics().listener("client"), lists=upstream)
        async with serving(app) as base, aiohttp.ClientSession(base) as session:
            yield session
