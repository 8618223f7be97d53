"""Quay: a challenge whose scope is not quoted, and a CDN behind signed links.

What does not exist is answered as what is private is: who asks has to say who that is.

Seen in: what fluxcd/flux and quay/claircore do about it.
"""

from __future__ import annotations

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
        """The scope stands without quotation marks."""
        return [f'Bearer realm="{self.url}/v2/auth",service="quay.io",scope=repository:{repository}:pull']

    def authorized(self, request: web.Request, repository: str) -> bool:
        """Public images need no token."""
        return request.path == "/v2/" or any(repository == known for known, _ in self._tags)

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """A link with a tilde and a slash in its signature."""
        place = f"/quayio-production-s3/sha256/{digest.hex[:2]}/{digest.hex}"
        return self.redirect(digest, f"{place}?X-Amz-SignedHeaders=host&username&Signature=Ab~c%2Fd%7E__", 302)

    def unknown(self, request: web.Request) -> web.Response:
        """401 instead of 404."""
        return self.challenge("unknown")
