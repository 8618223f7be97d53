"""Imitates Google's Artifact Registry, which serves blobs through a relative redirect on the same host.

Sources: reports to sonatype/nexus-public and ahmetb/serverless-registry-proxy.
"""

from typing import TYPE_CHECKING

from tests.lab.registries.imitation import Imitation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aiohttp import web

    from mirror.core.oci import Digest


class Google(Imitation):
    """`<region>-docker.pkg.dev`."""

    name = "europe-north1-docker.pkg.dev"

    def challenges(self, repository: str) -> Sequence[str]:
        """Name a token server under `/v2/`, with an empty service."""
        return [f'Bearer realm="{self.url}/v2/token",service="",scope="repository:{repository}:pull"']

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Redirect with 302 to a relative path of a thousand characters."""
        path = f"/artifacts-downloads/namespaces/project/repositories/images/downloads/{digest.hex}{'Ab-_' * 250}"
        response = self.redirect(digest, path, 302)
        response.headers["Location"] = path
        return response
