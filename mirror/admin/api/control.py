"""What can be done to running agents from a machine of the cluster, by POST on the client face.

    POST /-/mirroring?on=false                   the kill switch of this agent; GET tells how it stands
    POST /-/mirroring?on=false&everywhere=true   the kill switch of all agents
    POST /-/invalidate?image=nginx:latest        no node believes any more what it knew of this tag

Who may reach the client face may do this: every process of the machine. With `commands_need_secret` those that concern
all agents take a proof that who asks can read the cluster secret (`mirror.admin.api.command_auth`). It is logged who
asked.

A web browser could be led here by any page, so a request with an Origin is refused. What cannot be done is
`{"error": "<one sentence>"}` with 400 or 403.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Protocol

from starlette.responses import Response
from starlette.routing import Route

from mirror.admin.api.caller import read_caller
from mirror.admin.api.routes import as_json
from mirror.core.oci import InvalidReferenceError, Tag, parse_image_name
from mirror.core.options import read_flag

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request

    from mirror.core.oci import Repository

log = logging.getLogger("mirror.local_api.control")


class Agent(Protocol):
    """The settings in force on this node."""

    @property
    def mirroring(self) -> bool:
        """Whether anything is mirrored, as far as this agent alone is asked."""
        ...

    def switch(self, *, on: bool) -> None:
        """Throw the kill switch of this agent."""
        ...


class Agents(Protocol):
    """What is known to all nodes; `now` is in seconds of Unix time."""

    @property
    def mirroring(self) -> bool:
        """Whether anything is mirrored, as far as all agents are asked."""
        ...

    def switch(self, *, on: bool, now: float) -> None:
        """Throw the kill switch of all agents."""
        ...

    def invalidate(self, repository: Repository, tag: Tag, now: float) -> None:
        """Let nobody believe any more what was verified of a tag."""
        ...


def control_routes(
    agent: Agent,
    agents: Agents,
    clock: Callable[[], float],
    *,
    asked: Callable[[str], None] = lambda _: None,
    may: Callable[[Request], bool] = lambda _: True,
) -> list[Route]:
    """The routes to add to the client face.

    `asked` is told who threw the switch of all agents, and `may` says whether a request may concern all of them.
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
            who = await asyncio.to_thread(read_caller, request)
            log.warning("%s switches mirroring %s%s", who, "on" if on else "off", " on all nodes" if everywhere else "")
            if everywhere:
                agents.switch(on=on, now=clock())
                asked(who)
            else:
                agent.switch(on=on)
        return as_json({"here": agent.mirroring, "everywhere": agents.mirroring})

    async def invalidation(request: Request) -> Response:
        repository, reference = parse_image_name(request.query_params.get("image", ""))
        if not isinstance(reference, Tag):
            raise InvalidReferenceError("a digest cannot be invalidated: name a tag")
        check(request)
        log.info("%s invalidates %s:%s", await asyncio.to_thread(read_caller, request), repository, reference)
        agents.invalidate(repository, reference, clock())
        return as_json({"image": f"{repository}:{reference}"})

    return [
        Route("/-/mirroring", careful("on", mirroring), methods=["GET", "POST"]),
        Route("/-/invalidate", careful("image", invalidation), methods=["POST"]),
    ]


def careful(
    parameter: str, endpoint: Callable[[Request], Awaitable[Response]]
) -> Callable[[Request], Awaitable[Response]]:
    """An endpoint for programs alone, with errors told; `parameter` is what can be wrong, if that is one."""

    async def answer(request: Request) -> Response:
        if "origin" in request.headers:
            return as_json({"error": "this is for programs on this machine, not for web pages"}, 403)
        try:
            return await endpoint(request)
        except PermissionError as error:
            return as_json({"error": str(error)}, 403)
        except ValueError as error:
            return as_json({"error": f"{parameter}: {error}" if parameter else str(error)}, 400)

    return answer
