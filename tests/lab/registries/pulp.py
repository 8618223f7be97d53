"""Imitates Pulp, which redirects to a content server whose signed URLs are compared without decoding.

The S3 storage behind it refuses a HEAD.

Sources: reports to pulp/pulp_container.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from tests.lab.registries.imitation import Imitation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.oci import Digest


class Pulp(Imitation):
    """`pulp.corp.example`."""

    name = "pulp.corp.example"

    def challenges(self, repository: str) -> Sequence[str]:
        """Name a token path without a trailing slash. Some Pulp versions add one."""
        return [self.bearer(repository)]

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Redirect to a URL with a plain colon in the path and an encoded one in the query. Both must stay so."""
        token = f"validate_token=0123abcd%3A{digest.hex}"
        return self.redirect(digest, f"/pulp/container/team%27s/blobs/{digest}?expires=1766080000&{token}", 302)

    async def stored(self, request: web.Request, data: bytes) -> web.Response:
        """A HEAD is refused."""
        if request.method == "HEAD":
            return web.Response(status=403)
        return await super().stored(request, data)
