"""Imitates Nexus: its challenge has no scope, and it ignores `Range` for blobs.

Sources: reports to sonatype/nexus-public.
"""

from typing import TYPE_CHECKING

from tests.lab.registries.imitation import OCTETS, Imitation, whole

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from aiohttp import web

    from mirror.core.oci import Digest


class Nexus(Imitation):
    """`nexus.corp.example`, where any client with a token may pull."""

    name = "nexus.corp.example"

    def challenges(self, repository: str) -> Sequence[str]:
        """The service is the URL of the token server."""
        return [f'Bearer realm="{self.url}/v2/token",service="{self.url}/v2/token"']

    def headers(self) -> Mapping[str, str]:
        """Add the headers that Nexus sends for its web pages."""
        return {"Server": "Nexus/3.80.0-06 (COMMUNITY)", "Content-Security-Policy": "sandbox allow-forms"}

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Ranges are ignored."""
        return whole(request, data, {"Content-Type": OCTETS, "Docker-Content-Digest": str(digest)})
