"""Imitates Azure Container Registry: tokens are scoped, and the blob storage rejects the registry's credentials.

Sources: reports to Azure/acr.
"""

from typing import TYPE_CHECKING

from aiohttp import web

from tests.lab.registries.imitation import Imitation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.oci import Digest


class Azure(Imitation):
    """`<name>.azurecr.io`, private."""

    name = "corp.azurecr.io"
    private = True

    def challenges(self, repository: str) -> Sequence[str]:
        """Tokens are at `/oauth2/token`."""
        return [self.bearer(repository, "/oauth2/token")]

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Redirect to a signed URL that has percent-encoded colons and slashes."""
        place = f"/a1b2c3d4/docker/registry/v2/blobs/{digest.algorithm}/{digest.hex[:2]}/{digest.hex}/data"
        return self.redirect(digest, f"{place}?se=2026-12-18T17%3A40%3A00Z&sig=k%2FZ%2B3%3D&sp=r&sr=b&sv=2018-03-28")

    async def stored(self, request: web.Request, data: bytes) -> web.Response:
        """Reject a request that still carries the registry's token."""
        if "Authorization" in request.headers:
            return web.Response(status=400, text="Authentication information is not given in the correct format.")
        return await super().stored(request, data)
