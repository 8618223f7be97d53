"""Finds out whether the runtime could continue a stalled download at the registry.

A wrong yes fails a pull that would have survived the stall (`mirror.pull.oci_api.stalled_responses`). So the answer is
yes only if the runtime's own probe reaches the registry, and it is no in these cases:

- The agent uses a cache that the runtime does not know. The runtime's hosts may lack the image.
- The registry answers the agent too. Its storage may have stalled for every client, which no probe can test.

If a registry both stalls and answers 503 at random, a yes can cost the pull one retry.

After a no, the pull waits for up to 5.5 minutes, as it always does with podman and Docker's classic store.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from mirror.core.content.trace import RequestTrace
from mirror.core.errors import SourceError, UnavailableError
from mirror.core.oci import Kind
from mirror.upstream.hangs import made_up_tag

if TYPE_CHECKING:
    from mirror.core.content.source import Request
    from mirror.pull.outages.detection import Outages
    from mirror.upstream.endpoints import Registries
    from mirror.upstream.source import Upstream


async def only_runtime_reaches(registries: Registries, upstream: Upstream, outages: Outages, request: Request) -> bool:
    """Whether the runtime gets an answer from the request's registry, and the agent does not."""
    repository = request.repository
    if registries.has_own_host(repository.registry):
        return False
    # This request usually saves the runtime's probe. It also records whether a cache answers, so that this cache's
    # answer to the runtime is not taken for the registry's.
    probe = replace(request, kind=Kind.MANIFEST, reference=made_up_tag(), range=None, trace=RequestTrace())
    try:
        await upstream.confirm(probe)
    except (SourceError, OSError) as error:
        if isinstance(error, UnavailableError | OSError):
            return await outages.can_fall_back(repository, UnavailableError(), needs_proof=True)
    return False
