"""The route at which the agent returns the certificate of its client ports (`mirror.config.runtimes.agent_key`).

    GET  /-/certificate   {"certificate": PEM or "", "encrypt": the setting}
    POST /-/certificate   the same, after restoring or making a missing key, or removing the key if `encrypt` is off

It is for a `skvaller configure` that does not know the agent's settings, and for the doctor. Every local user may ask,
because a rootless podman needs the certificate too. Only root and the agent's user change the key.
"""

import logging
import os
from typing import TYPE_CHECKING

from starlette.routing import Route

from mirror.admin.api.caller import read_user
from mirror.admin.api.routes import as_json
from mirror.config.runtimes.agent_key import PATH, remove_key
from mirror.core.error_text import describe_error
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from mirror.config.runtimes.agent_key import ServedKey

log = logging.getLogger("mirror.local_api.certificate")


def certificate_route(key: ServedKey) -> Route:
    """Create the route to add to the client listener."""

    async def certificate(request: Request) -> Response:
        if request.method == "POST" and key.file and await read_user(request) in {0, os.geteuid()}:
            try:
                await (in_thread(key.provide) if key.encrypt else in_thread(remove_key, key.file))
            except OSError as error:
                log.warning("the runtime cannot check the agent, because it has no key: %s", describe_error(error))
        return as_json({"certificate": key.certificate(), "encrypt": key.encrypt})

    return Route(PATH, certificate, methods=["GET", "POST"])
