"""Imitates Amazon ECR: the password is a token, and blobs come from S3, which accepts only one kind of credentials.

Its signed URLs contain a session token of several kilobytes. A HEAD of a blob is refused, as in the public ECR.

Sources: reports to mayflower/docker-ls and distribution/distribution, and workarounds in open-policy-agent/opa and
buildbuddy-io/buildbuddy.
"""

from typing import TYPE_CHECKING

from aiohttp import web

from tests.lab.registries.imitation import Imitation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.core.oci import Digest


class Amazon(Imitation):
    """`<account>.dkr.ecr.<region>.amazonaws.com`."""

    name = "111111111111.dkr.ecr.eu-north-1.amazonaws.com"
    private = True

    def challenges(self, repository: str) -> Sequence[str]:
        """Send a Basic challenge with a `service` parameter, which Basic does not define."""
        return [f'Basic realm="https://{self.name}/",service="ecr.amazonaws.com"']

    async def blob(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Refuse a HEAD, and redirect a GET to a URL of more than 8 KB."""
        if request.method == "HEAD":
            return self.challenge("")
        credential = "X-Amz-Credential=ASIAEXAMPLE%2F20261218%2Feu-north-1%2Fs3%2Faws4_request"
        token = "X-Amz-Security-Token=" + "IQoJb3JpZ2luX2VjE%2F%2B" * 400
        return self.redirect(digest, f"/{digest.hex}?{token}&X-Amz-Algorithm=AWS4-HMAC-SHA256&{credential}")

    async def stored(self, request: web.Request, data: bytes) -> web.Response:
        """Reject a request that has an `Authorization` header in addition to the URL's signature."""
        if "Authorization" in request.headers:
            return web.Response(status=400, text="<Error><Code>InvalidArgument</Code></Error>")
        return await super().stored(request, data)
