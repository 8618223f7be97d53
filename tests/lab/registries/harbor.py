"""Imitates Harbor, whose parts can fail one at a time.

The answers are those of Harbor 2.15, which `tests/real_registries` runs. The HEAD without a media type is from reports
to goharbor/harbor about proxy projects.
"""

import asyncio
import base64
import json
import secrets
from typing import TYPE_CHECKING

from aiohttp import web

from tests.lab.registries.imitation import PASSWORD, USER, Imitation, refusal

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from mirror.core.oci import Digest

STOPPED_DATABASE = (
    "failed to connect to `host=127.0.0.1 user=postgres database=postgres`: "
    "dial error (dial tcp 127.0.0.1:5432: connect: connection refused)"
)


class Harbor(Imitation):
    """`harbor.corp.example`. Its projects are private, except those in `public`. A test can set these:

    - `database_error` is the error with which every lookup of a project fails.
    - `blocked` has the manifests that the policy on vulnerabilities refuses, after `blocking_s`.
    - `registry_hangs` holds every request for a tag, as a proxy project does while its registry hangs.
    """

    name = "harbor.corp.example"
    private = True

    def __init__(self, host: str, port: int, storage_port: int | None = None) -> None:
        super().__init__(host, port, storage_port)
        self.public: set[str] = set()
        self.blocked: set[Digest] = set()
        self.blocking_s = 0.0
        self.database_error = ""
        self.registry_hangs = False

    def challenges(self, repository: str) -> Sequence[str]:
        """Name Harbor's separate token service."""
        return [self.bearer(repository, "/service/token", "harbor-registry")]

    def headers(self) -> Mapping[str, str]:
        """Set a session cookie, which clients have no use for."""
        return {"Set-Cookie": "sid=0123456789abcdef; Path=/; HttpOnly", "X-Request-Id": "0123"}

    async def manifest(self, request: web.Request, data: bytes, digest: Digest) -> web.Response:
        """Apply the policy, and omit the media type from a HEAD, as for a manifest that no GET has fetched yet."""
        if digest in self.blocked:
            await asyncio.sleep(self.blocking_s)
            return refusal(412, "PROJECTPOLICYVIOLATION")
        if request.method == "HEAD":
            response = web.Response(headers={"Docker-Content-Digest": str(digest), "Content-Type": ""})
        else:
            response = await super().manifest(request, data, digest)
        response.headers["ETag"] = f'"{digest}"'
        return response

    def authorized(self, request: web.Request, repository: str) -> bool:
        """Let any token into a public project, but no client without one."""
        is_public = "Authorization" in request.headers and repository.partition("/")[0] in self.public
        return is_public or super().authorized(request, repository)

    async def _respond(self, request: web.Request) -> web.Response:
        project, _, rest = request.path.removeprefix("/v2/").partition("/")
        if request.path.startswith("/v2/") and rest and "Authorization" in request.headers:
            if self.database_error or not any(name.partition("/")[0] == project for name, _ in self._tags):
                return _unauthorized("", self.database_error or f"project {project} not found")
            if not self.authorized(request, project):
                return _unauthorized('Basic realm="harbor"', "unauthorized to access repository")
            while self.registry_hangs and "/manifests/" in rest and ":" not in rest:
                await asyncio.sleep(0.1)
        return await super()._respond(request)

    async def _token(self, request: web.Request) -> web.Response:
        """Answer only GET. A password that is wrong, or that cannot be looked up, gets an anonymous token."""
        if request.method != "GET":
            return web.Response(status=405)
        is_user = request.headers.get("Authorization") == "Basic " + _encode(f"{USER}:{PASSWORD}")
        is_user &= not self.database_error
        claims = {"iss": "harbor-token-issuer", "sub": USER * is_user, "aud": "harbor-registry"}
        token = f"e30.{_encode(json.dumps(claims)).rstrip('=')}.{secrets.token_urlsafe(16)}"
        if is_user:
            self._tokens.add(token)
        return web.json_response({"token": token, "access_token": "", "expires_in": 1800})


def _encode(text: str) -> str:
    return base64.urlsafe_b64encode(text.encode()).decode()


def _unauthorized(challenge: str, message: str) -> web.Response:
    errors = [{"code": "UNAUTHORIZED", "message": f"{message}: {message}"}]
    return web.json_response({"errors": errors}, status=401, headers={"WWW-Authenticate": challenge})
