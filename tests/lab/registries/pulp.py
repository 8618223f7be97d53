"""Imitates Pulp, which redirects to a content server whose signed URLs are compared without decoding.

The content server is on the registry's own host, as it is by default.

Sources: reports to pulp/pulp_container, and Pulp 3.123 with pulp-container 2.30 and local storage.
"""

from typing import TYPE_CHECKING

from tests.lab.registries.imitation import Imitation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aiohttp import web

    from mirror.core.oci import Digest


class Pulp(Imitation):
    """`pulp.corp.example`."""

    name = "pulp.corp.example"

    def challenges(self, repository: str) -> Sequence[str]:
        """Name a token path that ends with a slash."""
        return [self.bearer(repository, "/token/")]

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Redirect to a URL with a plain colon in the path and an encoded one in the query. Both must stay so."""
        token = f"validate_token=0123abcd%3A{digest.hex}"
        link = f"/pulp/container/team%27s/blobs/{digest}?expires=1766080000&{token}"
        response = self.redirect(digest, link, 302)
        response.headers["Location"] = self.url + link
        return response
