"""Adds private projects to any imitation, along with the login gateways that companies put in front of a registry.

Like many registries, it does not check the objects that a manifest lists.
"""

from typing import TYPE_CHECKING

from aiohttp import web

from mirror.core.oci import Digest
from tests.lab.registries.imitation import Imitation, part, refusal

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

PAGE = b"<html>Sign in with your company account</html>"
PROMPT = b'{"message": "sign in"}'


def _redirect(location: str) -> web.Response:
    return web.Response(status=302, headers={"Location": location})


ANSWERS_TO_STRANGERS: Mapping[str, Callable[[web.Request], web.Response]] = {
    "a challenge": lambda _: web.Response(status=401, headers={"WWW-Authenticate": "Basic"}),
    "not found": lambda _: refusal(404, "NAME_UNKNOWN"),
    "a redirect to a login page": lambda request: _redirect(f"/login?next={request.path}"),
    "a redirect to a login server that is down": lambda _: _redirect("http://127.0.0.1:9/login"),
    "a redirect loop": lambda request: _redirect(request.path),
    "a large login page": lambda request: part(request, PAGE * 5000, {"Content-Type": "text/html"}),
    "a login page without its type": lambda request: part(request, PAGE),
    "a login prompt in JSON": lambda _: web.Response(body=PROMPT, content_type="application/json"),
    "an empty page": lambda _: web.Response(),
    "a lockout": lambda _: refusal(429, "TOOMANYREQUESTS"),
    "a lockout as 503": lambda _: web.Response(status=503, headers={"Retry-After": "60"}),
    "an internal error": lambda _: web.Response(status=500),
}


class Projects(Imitation):
    """Each repository has one authorized reader, and serves only its own objects.

    Any other client gets the response that `to_strangers` selects from `ANSWERS_TO_STRANGERS`.
    """

    private = True

    def __init__(self, host: str, port: int, storage_port: int | None = None) -> None:
        super().__init__(host, port, storage_port)
        self.readers: dict[str, str] = {}
        """The `Authorization` header of each repository's reader."""
        self.has: dict[str, set[Digest]] = {}
        self.to_strangers = "a challenge"

    def push(self, repository: str, data: bytes, tag: str = "") -> Digest:
        """Add an object to a repository."""
        digest = Digest.of(data)
        self._objects[digest] = data
        self.has.setdefault(repository, set()).add(digest)
        if tag:
            self._tags[repository, tag] = digest
        return digest

    def authorized(self, request: web.Request, repository: str) -> bool:
        """Always true, because `_respond` has already rejected unauthorized clients."""
        return True

    async def _respond(self, request: web.Request) -> web.Response:
        if request.path == "/login":
            return web.Response(body=PAGE, content_type="text/html")
        if request.path.startswith("/v2/") and request.path.count("/") > 3:
            repository, _, reference = request.path.removeprefix("/v2/").rsplit("/", 2)
            if request.headers.get("Authorization") != self.readers[repository]:
                return ANSWERS_TO_STRANGERS[self.to_strangers](request)
            if ":" in reference and Digest.parse(reference) not in self.has[repository]:
                return self.unknown(request)
        return await super()._respond(request)


def with_projects(kind: type[Imitation]) -> type[Projects]:
    """Return a subclass of the imitation `kind` that has private projects."""
    return type(kind.__name__, (Projects, kind), {})
