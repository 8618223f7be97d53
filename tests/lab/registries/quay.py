"""Imitates quay.io: the scope in its challenge is not quoted, and a CDN serves blobs at signed URLs.

A missing repository gets 401, just like a private one. A missing tag of a visible repository gets 404.

Sources: workarounds for quay.io in fluxcd/flux and quay/claircore, and a Quay of August 2026 with local storage. That
version quotes the scope, and serves blobs itself.
"""

from typing import TYPE_CHECKING

from tests.lab.registries.imitation import Imitation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aiohttp import web

    from mirror.core.oci import Digest


class Quay(Imitation):
    """`quay.io`."""

    name = "quay.io"

    def challenges(self, repository: str) -> Sequence[str]:
        """Send the scope without quotation marks."""
        return [f'Bearer realm="{self.url}/v2/auth",service="quay.io",scope=repository:{repository}:pull']

    def authorized(self, request: web.Request, repository: str) -> bool:
        """Public images need no token, but `/v2/` does."""
        if request.path == "/v2/":
            return super().authorized(request, repository)
        return any(repository == known for known, _ in self._tags)

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Redirect to a URL with a tilde and a slash in its signature."""
        place = f"/quayio-production-s3/sha256/{digest.hex[:2]}/{digest.hex}"
        return self.redirect(digest, f"{place}?X-Amz-SignedHeaders=host&username&Signature=Ab~c%2Fd%7E__", 302)
