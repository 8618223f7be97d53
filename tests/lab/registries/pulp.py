"""Pulp: blobs and manifests at a content server, whose links carry a signature that is compared as it is written.

The S3 storage behind it refuses a HEAD.

Seen in: reports to pulp/pulp_container.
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
        """Tokens are at a path with a slash at its end in some versions; here without."""
        return [self.bearer(repository)]

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """A colon in the path stays one, and one in the query stays encoded."""
        token = f"validate_token=0123abcd%3A{digest.hex}"
        return self.redirect(digest, f"/pulp/container/team%27s/blobs/{digest}?expires=1766080000&{token}", 302)

    async def stored(self, request: web.Request, data: bytes) -> web.Response:
        """A HEAD is refused."""
        if request.method == "HEAD":
            return web.Response(status=403)
        return await super().stored(request, data)
