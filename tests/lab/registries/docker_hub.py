"""Imitates Docker Hub: every client needs a token, headers report rate limits, and a CDN serves layers at signed URLs.

Sources: the documentation of Docker and of updatecli, which says that only a GET of a manifest counts as a pull.
"""

from typing import TYPE_CHECKING

from tests.lab.registries.imitation import Imitation

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from aiohttp import web

    from mirror.core.oci import Digest


class DockerHub(Imitation):
    """`docker.io`, with the images of `library/`."""

    name = "docker.io"

    def challenges(self, repository: str) -> Sequence[str]:
        """Require a token, which anonymous clients can get too."""
        return [self.bearer(repository, service="registry.docker.io")]

    def headers(self) -> Mapping[str, str]:
        """Report how many pulls are left."""
        return {"RateLimit-Limit": "100;w=21600", "RateLimit-Remaining": "99;w=21600"}

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Redirect to a URL whose signature has percent-encoded characters that must not be decoded."""
        place = f"/registry-v2/docker/registry/v2/blobs/{digest.algorithm}/{digest.hex[:2]}/{digest.hex}/data"
        return self.redirect(digest, f"{place}?expires=1766080000&signature=a%2Bb%2Fc%3D&version=3")
