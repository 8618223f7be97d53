"""Artifactory: a token server for each repository, and a HEAD of a manifest that is refused where a GET is not.

Seen in: reports to containerd/containerd, and what google/go-containerregistry does about it.
"""

from __future__ import annotations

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
        """The token server is below the API of the repository."""
        return [self.bearer(repository, "/artifactory/api/docker/all/v2/token")]

    def headers(self) -> Mapping[str, str]:
        """Who answers."""
        return {"X-Artifactory-Id": "0123", "X-Artifactory-Node-Id": "primary", "Server": "Artifactory/7"}

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """By tag a HEAD is refused: one of the repositories behind it is closed to this user."""
        if request.method == "HEAD" and ":" not in request.path.rpartition("/")[2]:
            return refusal(403, "DENIED")
        return await super().manifest(request, data, digest)
