"""Harbor: a proxy project whose HEAD of a manifest lacks the type, and which gives a page where there is no API.

Seen in: reports to goharbor/harbor.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from tests.lab.registries.imitation import Imitation

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mirror.core.oci import Digest


class Harbor(Imitation):
    """`harbor.corp.example`, private."""

    name = "harbor.corp.example"
    private = True

    def challenges(self, repository: str) -> Sequence[str]:
        """Tokens, at a service beside the registry."""
        return [self.bearer(repository, "/service/token", "harbor-registry")]

    def headers(self) -> Mapping[str, str]:
        """A session that no client wants."""
        return {"Set-Cookie": "sid=0123456789abcdef; Path=/; HttpOnly", "X-Request-Id": "0123"}

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """What was not fetched by GET yet has no type."""
        if request.method == "HEAD":
            return web.Response(headers={"Docker-Content-Digest": str(digest), "Content-Type": ""})
        return await super().manifest(request, data, digest)
