"""Imitates the registry of gitlab.com, whose storage URLs are signed for one HTTP method.

Its dependency proxy redirects manifests too, so a HEAD that follows a URL signed for GET is refused. All projects
are public here, so every client gets a token. A GitLab with local storage redirects nothing.

Sources: reports to moby/moby and oras-project/oras.
"""

from typing import TYPE_CHECKING

from aiohttp import web

from mirror.core.oci import manifest_media_type
from tests.lab.registries.imitation import Imitation, whole

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.oci import Digest


class GitLab(Imitation):
    """`registry.gitlab.com`, including the behaviour of its dependency proxy."""

    name = "registry.gitlab.com"

    def challenges(self, repository: str) -> Sequence[str]:
        """The token server is GitLab itself."""
        return [self.bearer(repository, "/jwt/auth", "container_registry")]

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Redirect manifests to the storage too."""
        return self.redirect(digest, f"/dependency-proxy/{digest}?Expires=1766080000&KeyName=cdn&Signature=qV4_Tivo=")

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Redirect to a URL whose signature ends with an equals sign."""
        return self.redirect(digest, f"/gitlab/docker/{digest}?Expires=1766080000&KeyName=cdn&Signature=qV4_Tivo=")

    async def stored(self, request: web.Request, data: bytes) -> web.Response:
        """Refuse a HEAD, because the URLs are signed for GET."""
        if request.method == "HEAD":
            return web.Response(status=403, text="<Error><Code>SignatureDoesNotMatch</Code></Error>")
        media_type = manifest_media_type(data)
        if media_type is not None and len(data) < 100_000:
            return whole(request, data, {"Content-Type": media_type})
        return await super().stored(request, data)
