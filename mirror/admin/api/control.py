"""The routes that control running agents: the kill switch and tag invalidation. They are on the client port.

    POST /-/mirroring?on=false                   the kill switch of this agent; GET returns the state
    POST /-/mirroring?on=false&everywhere=true   the kill switch of all agents
    POST /-/invalidate?image=nginx:latest        make all nodes resolve this tag at the registry again
    POST /-/invalidate?image=nginx@sha256:...    recall this image; with a tag before the digest, do both

Only the operator can call these routes (`mirror.admin.api.access`), and the calling user is logged. Unless
`commands_need_secret` is off, the routes that affect all agents require proof that the caller can read the secret
(`mirror.admin.api.command_auth`).

Any web page could make a browser send these requests, so a request with an Origin header is refused. Likewise, any
registry could name one of these routes as its token server, and the runtime would post a form to it as root. So a
request with a body is refused too. An error is `{"error": "<one sentence>"}` with status 400 or 403.
"""

import logging
from typing import TYPE_CHECKING, Protocol

from starlette.routing import Route

from mirror.admin.api.caller import read_caller
from mirror.admin.api.routes import as_json
from mirror.core.oci import Digest, Tag, parse_image_name
from mirror.core.options import read_flag

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request
    from starlette.responses import Response

    from mirror.core.oci import Repository

log = logging.getLogger("mirror.local_api.control")


class Agent(Protocol):
    """The kill switch of this agent."""

    @property
    def mirroring(self) -> bool:
        """Whether mirroring is on, according to this agent's own switch."""
        ...

    def switch(self, *, on: bool) -> None:
        """Turn mirroring on or off for this agent."""
        ...


class Agents(Protocol):
    """The state that all agents share. `now` is Unix time in seconds."""

    @property
    def mirroring(self) -> bool:
        """Whether mirroring is on, according to the cluster-wide switch."""
        ...

    def switch(self, *, on: bool, now: float) -> None:
        """Turn mirroring on or off for all agents."""
        ...

    def invalidate(self, repository: Repository, tag: Tag, now: float) -> None:
        """Make all nodes discard their cached resolution of a tag."""
        ...

    def recall(self, image: Digest, now: float) -> None:
        """Stop all nodes from serving an image without its registry."""
        ...


def control_routes(
    agent: Agent,
    agents: Agents,
    clock: Callable[[], float],
    *,
    asked: Callable[[str], None],
    may: Callable[[Request], bool],
) -> list[Route]:
    """Create the routes to add to the client listener.

    - `asked` is called with a description of the user who changed the cluster-wide switch.
    - `may` decides whether a request is authorized to affect all agents.
    """

    def check(request: Request) -> None:
        if not may(request):
            raise PermissionError("this affects all nodes and requires the cluster secret: pass --secret-file")

    async def mirroring(request: Request) -> Response:
        if request.method == "POST":
            on = read_flag(request.query_params.get("on", ""))
            everywhere = read_flag(request.query_params.get("everywhere", "false"))
            if everywhere:
                check(request)
            who = await read_caller(request)
            log.warning("%s switches mirroring %s%s", who, "on" if on else "off", " on all nodes" if everywhere else "")
            if everywhere:
                agents.switch(on=on, now=clock())
                asked(who)
            else:
                agent.switch(on=on)
        return as_json({"here": agent.mirroring, "everywhere": agents.mirroring})

    async def invalidation(request: Request) -> Response:
        repository, tag, digest = _parse_both(request.query_params.get("image", ""))
        check(request)
        name = str(repository) + (f":{tag}" if tag else "") + (f"@{digest}" if digest else "")
        log.info("%s invalidates %s", await read_caller(request), name)
        if tag:
            agents.invalidate(repository, tag, clock())
        if digest:
            agents.recall(digest, clock())
        return as_json({"image": name})

    return [
        Route("/-/mirroring", command_endpoint("on", mirroring), methods=["GET", "POST"]),
        Route("/-/invalidate", command_endpoint("image", invalidation), methods=["POST"]),
    ]


def _parse_both(text: str) -> tuple[Repository, Tag | None, Digest | None]:
    """Parse an image's name, and keep a tag that is written before a digest. Raises `ValueError`."""
    if text.startswith(("sha256:", "sha512:")):  # this would be a tag of docker.io/library/sha256
        raise ValueError("put the image's name before the digest, as in quay.io/team/app@sha256:...")
    repository, reference = parse_image_name(text)
    if not isinstance(reference, Digest):
        return repository, reference, None
    tag = text.partition("@")[0].rpartition("/")[2].partition(":")[2]
    return repository, Tag.parse(tag) if tag else None, reference


def command_endpoint(
    parameter: str, endpoint: Callable[[Request], Awaitable[Response]]
) -> Callable[[Request], Awaitable[Response]]:
    """Wrap an endpoint so that it refuses requests from browsers and runtimes, and returns errors as JSON.

    A `PermissionError` becomes status 403, and a `ValueError` becomes 400. `parameter` names the query parameter, and
    is put in front of the message of a `ValueError`. Pass "" if the endpoint has several parameters.
    """

    async def answer(request: Request) -> Response:
        if "origin" in request.headers:
            return as_json({"error": "this is for programs on this machine, not for web pages"}, 403)
        if request.headers.get("content-length", "0") != "0" or "transfer-encoding" in request.headers:
            return as_json({"error": "a command has no body: put its parameters in the URL"}, 403)
        try:
            return await endpoint(request)
        except PermissionError as error:
            return as_json({"error": str(error)}, 403)
        except ValueError as error:
            return as_json({"error": f"{parameter}: {error}" if parameter else str(error)}, 400)

    return answer
