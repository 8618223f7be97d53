"""Imitates Artifactory: each repository has its own token server, and a HEAD of a tag is refused although a GET works.

Sources: reports to containerd/containerd, and a workaround in google/go-containerregistry.
"""

from typing import TYPE_CHECKING

from tests.lab.registries.imitation import Imitation, refusal

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from aiohttp import web

    from mirror.core.oci import Digest


class Artifactory(Imitation):
    """`artifactory.corp.example`, private, with a virtual repository."""

    name = "artifactory.corp.example"
    private = True

    def challenges(self, repository: str) -> Sequence[str]:
        """Name a token server under the repository's API path."""
        return [self.bearer(repository, "/artifactory/api/docker/all/v2/token")]

    def headers(self) -> Mapping[str, str]:
        """Identify the server as Artifactory."""
        return {"X-Artifactory-Id": "0123", "X-Artifactory-Node-Id": "primary", "Server": "Artifactory/7"}

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Refuse a HEAD by tag, as when one repository behind the virtual one is closed to this user."""
        if request.method == "HEAD" and ":" not in request.path.rpartition("/")[2]:
            return refusal(403, "DENIED")
        return await super().manifest(request, data, digest)
