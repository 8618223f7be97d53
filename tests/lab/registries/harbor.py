"""Imitates a Harbor proxy project, which responds to a HEAD of a manifest without a media type.

Sources: reports to goharbor/harbor.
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
        """Name Harbor's separate token service."""
        return [self.bearer(repository, "/service/token", "harbor-registry")]

    def headers(self) -> Mapping[str, str]:
        """Set a session cookie, which clients have no use for."""
        return {"Set-Cookie": "sid=0123456789abcdef; Path=/; HttpOnly", "X-Request-Id": "0123"}

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Omit the media type from a HEAD, as Harbor does for a manifest that no GET has fetched yet."""
        if request.method == "HEAD":
            return web.Response(headers={"Docker-Content-Digest": str(digest), "Content-Type": ""})
        return await super().manifest(request, data, digest)
