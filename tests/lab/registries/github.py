"""Imitates GitHub's registry: every client needs a token, and the storage's URLs are signed only for GET.

An index is served only if the `Accept` header lists its media type.

Sources: a workaround in containerd/stargz-snapshotter, and reports to Mic92/niks3.
"""

from typing import TYPE_CHECKING

from aiohttp import web

from mirror.core.oci import manifest_media_type
from tests.lab.registries.imitation import Imitation, refusal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.oci import Digest


class GitHub(Imitation):
    """`ghcr.io`."""

    name = "ghcr.io"

    def challenges(self, repository: str) -> Sequence[str]:
        """Require a token for public images too."""
        return [self.bearer(repository)]

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Respond with 404 unless `Accept` lists the manifest's media type."""
        accepted = ", ".join(request.headers.getall("Accept", ()))
        if (manifest_media_type(data) or "") not in accepted:
            return refusal(404, "MANIFEST_UNKNOWN")
        return await super().manifest(request, data, digest)

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Redirect to Azure's storage, with percent-encoded times and signature in the URL."""
        query = f"se=2026-12-18T17%3A40%3A00Z&sig=Qx%2BpM%2F8%3D&ske=2026-12-18T18%3A00%3A00Z&hmac={digest.hex}"
        return self.redirect(digest, f"/ghcr1/blobs/{digest}?{query}")

    async def stored(self, request: web.Request, data: bytes) -> web.Response:
        """A HEAD is refused."""
        if request.method == "HEAD":
            return web.Response(status=403)
        return await super().stored(request, data)
