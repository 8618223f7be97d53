"""A registry that serves one object under every name, and records the credentials that it sees."""

from contextlib import asynccontextmanager

from aiohttp import web
from aiohttp.test_utils import TestServer

from mirror.core.oci import OCI_MANIFEST, Digest
from mirror.prefetch.credentials import Login


class Accounts:
    """Requires `password`, or only an anonymous token if that is "". Tests may change the attributes.

    `passwords` and `tokens` are those that it has received. A `token_status` makes its token server fail.
    `issue(password, scope)` returns the status of a token request. `denied` has a status for some repositories.
    """

    def __init__(self, scheme: str, password: str, content: bytes | None) -> None:
        self.scheme, self.password, self.content = scheme, password, content
        self.passwords, self.tokens, self.downloads = [], set(), 0
        self.token_status, self.realm, self.redirect = 0, "", ""
        self.issue, self.denied = lambda password, _scope: 200 if password == self.password else 401, {}

    async def answer(self, request: web.Request) -> web.Response:
        header, password = request.headers.get("Authorization", ""), (await request.post()).get("password", "")
        if header.startswith("Basic "):
            password = login.password if (login := Login.parse(header)) else header
        elif header:
            self.tokens.add(header.removeprefix("Bearer "))
        self.passwords += [password] * bool(password)
        if request.path == "/token":
            status = self.token_status or self.issue(password, request.query.get("scope", ""))
            token = self.url if password == self.password else "anonymous"
            return web.json_response({"token": token, "expires_in": 77}, status=status)
        if self.redirect:
            return web.Response(status=307, headers={"Location": self.redirect + request.path})
        realm, name = self.realm or self.url, request.path.removeprefix("/v2/").partition("/")[0] or "app"
        if password != self.password if self.scheme == "Basic" else header != f"Bearer {realm}":
            challenge = f'{self.scheme} realm="{realm}/token",scope="repository:{name}:pull"'
            return web.Response(status=401, headers={"WWW-Authenticate": challenge})
        if self.content is None or name in self.denied:
            return web.Response(status=self.denied.get(name, 404))
        self.downloads += request.method == "GET"
        headers = {"Docker-Content-Digest": str(Digest.of(self.content)), "Content-Type": OCI_MANIFEST}
        return web.Response(body=self.content, headers=headers)


@asynccontextmanager
async def accounts(
    scheme: str = "Bearer", password: str = "", content: bytes | None = None, address: str = "127.0.0.1"
):
    registry, application = Accounts(scheme, password, content), web.Application()
    application.router.add_route("*", "/{path:.*}", registry.answer)
    async with TestServer(application, host=address) as server:
        registry.host = f"{address}:{server.port}"
        registry.url = f"http://{registry.host}"
        yield registry
