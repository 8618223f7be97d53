"""GitHub's registry: a token for everybody, and storage whose links are signed for GET alone.

An index is given to those alone whose `Accept` names its type.

Seen in: what containerd/stargz-snapshotter does about it, and reports to Mic92/niks3.
"""

from __future__ import annotations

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
        """Public images want a token as well."""
        return [self.bearer(repository)]

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Not found, for those who do not say that they understand it."""
        accepted = ", ".join(request.headers.getall("Accept", ()))
        if (manifest_media_type(data) or "") not in accepted:
            return refusal(404, "MANIFEST_UNKNOWN")
        return await super().manifest(request, data, digest)

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """A link to Azure's storage, which holds times and a signature in percent-encoding."""
        query = f"se=2026-12-18T17%3A40%3A00Z&sig=Qx%2BpM%2F8%3D&ske=2026-12-18T18%3A00%3A00Z&hmac={digest.hex}"
        return self.redirect(digest, f"/ghcr1/blobs/{digest}?{query}")

    async def stored(self, request: web.Request, data: bytes) -> web.Response:
        """A HEAD is refused."""
        if request.method == "HEAD":
            return web.Response(status=403)
        return await super().stored(request, data)
