"""Imitates zot as a pull-through cache, which fetches a missing image while the client waits.

Several ranges in one request are an error.

Sources: reports to project-zot/zot, and zot 2.1, which `tests/real_registries` runs.
"""

import asyncio
from typing import TYPE_CHECKING

from tests.lab.registries.imitation import Imitation, refusal

if TYPE_CHECKING:
    from aiohttp import web

    from mirror.core.oci import Digest

FETCHING_S = 1.5


class Zot(Imitation):
    """`zot.corp.example`, as a cache that fetches on demand.

    While it `is_copying`, layers take all its connections to the registry, so it holds the request for any tag.
    """

    name = "zot.corp.example"

    def __init__(self, host: str, port: int, storage_port: int | None = None) -> None:
        super().__init__(host, port, storage_port)
        self.is_copying = False
        self._fetched: set[Digest] = set()

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Delay the first request for a manifest, as if the image were being fetched."""
        if digest not in self._fetched:
            await asyncio.sleep(FETCHING_S)
            self._fetched.add(digest)
        return await super().manifest(request, data, digest)

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Reject a request for more than one range."""
        if "," in request.headers.get("Range", ""):
            return refusal(416, "RANGE_INVALID")
        return await super().blob(request, data, digest)

    async def _respond(self, request: web.Request) -> web.Response:
        while self.is_copying and "/manifests/" in request.path and ":" not in request.path:
            await asyncio.sleep(0.1)
        return await super()._respond(request)
