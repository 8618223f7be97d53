"""Finds out whether Docker's classic image store got a tag's image without the agent.

Docker goes to Docker Hub itself whenever a pull through the mirror fails. The agent does not see that store, so its
last known image for the tag may then be older than Docker's. Serving it in an outage would move Docker's tag backwards.

Docker does not record when it pulled an image. So any image that it did not get from the agent may be the newer one.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.docker_config import dockerd_arguments
from mirror.config.runtimes.docker_engine import SOCKET, Docker
from mirror.core.errors import SourceError, UnavailableError
from mirror.core.oci import InvalidReferenceError, parse_image_name
from mirror.core.threads import in_thread_or_here

if TYPE_CHECKING:
    from pathlib import Path

    from mirror.core.content.source import Request, Source
    from mirror.core.oci import Digest

ANSWER_S_MAX: Final = 3.0
"""The timeout for asking Docker. The pull has already used up most of the time that a client waits."""


async def may_have_newer_image(socket: Path, store: Source, request: Request, last: Digest) -> bool:
    """Whether Docker has pulled an image for the tag that is neither `last` nor the one in the agent's `store`.

    False if Docker is not running, because the pull then comes from another client. True if it is too busy to tell.
    """
    try:
        async with asyncio.timeout(ANSWER_S_MAX):
            if socket == SOCKET and await in_thread_or_here(dockerd_arguments) is None:
                return False  # connecting would make systemd start Docker
            names = await Docker(socket).repo_digests(f"{request.repository}:{request.reference}") or ()
            pulled = {digest for origin, digest in map(parse_image_name, names) if origin == request.repository}
    except TimeoutError:
        return True
    except UnavailableError, InvalidReferenceError:
        return False
    if not pulled or last in pulled:
        return False
    try:
        return (await store.resolve(request)).digest not in pulled
    except SourceError:
        return True
