"""Keeps Docker's lookup of signatures from failing a pull during an outage (`mirror.core.content.signature_lookups`).

Docker pulls an image whether or not it is signed, so the agent can safely tell it that there are no referrers. Other
clients never get that answer, because a signature checker would take an empty list to mean "unsigned".
"""

import re
from typing import TYPE_CHECKING, Final

from starlette.datastructures import Headers
from starlette.responses import JSONResponse

from mirror.core.content.signature_lookups import REFERRERS_TAG, is_docker
from mirror.core.errors import Code
from mirror.core.oci import OCI_INDEX
from mirror.pull.oci_api.request import read_registry
from mirror.pull.oci_api.response import ErrorResponse

if TYPE_CHECKING:
    from starlette.responses import Response
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from mirror.upstream.source import Upstream

_LOOKUP: Final = re.compile(rf"/(?:(?P<list>referrers)/sha256:[0-9a-f]{{64}}|manifests/{REFERRERS_TAG})\Z")


class DockerReferrersMiddleware:
    """Answers Docker's signature lookups with "no referrers" if the registry cannot answer them."""

    def __init__(self, app: ASGIApp, upstream: Upstream) -> None:
        self._app = app
        self._upstream = upstream

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on, unless it is a signature lookup from Docker."""
        lookup = _LOOKUP.search(scope["path"]) if scope.get("method") == "GET" else None
        if lookup is None or not is_docker(Headers(scope=scope).get("user-agent", "")):
            await self._app(scope, receive, send)
            return
        registry = read_registry(scope)
        # Docker asks for a list of referrers, or for a tag that stands for that list. "No referrers" is an empty list
        # in the first case, and 404 in the second.
        no_referrers: Response = ErrorResponse(
            Code.MANIFEST_UNKNOWN, "the registry is down, and no referrers are known"
        )
        if lookup["list"]:
            no_referrers = JSONResponse(
                {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": []}, media_type=OCI_INDEX
            )
        if self._upstream.condition.is_down(registry):
            await no_referrers(scope, receive, send)
        elif lookup["list"] and self._upstream.has_mirrors(registry):
            # This registry is reached through other mirrors, such as a company cache, so a firewall may block the
            # registry itself. The agent would ask only the registry itself for a list. It answers 404 instead, which
            # makes Docker ask its next mirror.
            await ErrorResponse(Code.NAME_UNKNOWN, "ask the next mirror")(scope, receive, send)
        elif not await self._try(scope, receive, send):
            await no_referrers(scope, receive, send)

    async def _try(self, scope: Scope, receive: Receive, send: Send) -> bool:
        """Let the app answer, and return whether its response was sent.

        A 503 is held back, because it would send Docker to a registry that is down, and the pull would fail. The
        exception is a registry that only the agent cannot reach (`cut_off`). Then the 503 is sent, so that Docker asks
        the registry.
        """
        is_sent = True

        async def send_unless_failed(message: Message) -> None:
            nonlocal is_sent
            if message["type"] == "http.response.start" and message["status"] == Code.UNAVAILABLE.status:
                is_sent = read_registry(scope) in self._upstream.condition.cut_off
            if is_sent:
                await send(message)

        await self._app(scope, receive, send_unless_failed)
        return is_sent
