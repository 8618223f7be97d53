"""Leaves a blob to the runtime when the agent is too short of CPU to download it at full speed.

The agent ends its response, and answers the runtime's next request for the blob with 404. The runtime then continues at
the registry, at the same offset. That costs another copy, which no node can follow. So the blob's coordinator decides:

| when | the download |
|---|---|
| another node with little CPU has claimed the blob | stays, because one copy matters more than speed |
| another node has just left the blob to its runtime | stays, for the same reason |
| the agent leads and has followers | stays until a follower takes the lease (`mirror.p2p.coordination.overtaking`) |
| a follower has just taken the lease | follows that node, which takes less CPU than the registry |
| otherwise | goes to the runtime |

An agent without the lease needs no permission, because its download from the registry costs a copy anyway. So when an
overloaded agent has waited too long for its peers, the runtime falls back in its place. The agent might start too late
for the runtime, and then both would download the blob.
"""

from __future__ import annotations

import asyncio
import logging
from math import inf
from typing import TYPE_CHECKING, Final

from mirror.core.errors import NotFoundError
from mirror.core.oci import Kind
from mirror.p2p.cluster.keys import object_name
from mirror.p2p.coordination.messages import Claim, Lead, Scope

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.content.source import Request
    from mirror.core.oci import Digest
    from mirror.p2p.coordination.claims import Claims

FALLS_BACK: Final = "containerd/"
"""The User-Agent of the only client that continues a blob at the next host."""
LEFT_S_MIN: Final = 2.0
"""A download that ends sooner stays with the agent."""
REFUSED_S: Final = 5.0
"""Requests for the blob are refused until none has come for this long. A kubelet retries a failed pull after 10 s."""
BLOBS_MAX: Final = 1024
REASON: Final = "the agent is short of CPU, so the runtime downloads this blob itself"

log = logging.getLogger("mirror.herd")


class DirectDownloads:
    """The blobs that this agent has left to its runtime.

    Each blob is left only once. If the runtime cannot reach the registry, its next attempt goes through the agent.
    `has_registry` says whether the runtime has a working registry of its own for a name. It has none for pushed images.
    """

    def __init__(self, claims: Claims, has_registry: Callable[[str], bool]) -> None:
        self._has_registry = has_registry
        self._claims = claims
        self._refused_until: dict[Digest, float] = {}

    def check(self, request: Request) -> None:
        """Raise `NotFoundError` if the runtime is to download this blob itself."""
        now = asyncio.get_running_loop().time()
        if now < self._refused_until.get(request.digest, -inf) and request.user_agent.startswith(FALLS_BACK):
            self._refused_until[request.digest] = now + REFUSED_S
            raise NotFoundError(REASON)

    def is_possible(self, request: Request, left_s: float = inf) -> bool:
        """Whether the client could take over a download that needs `left_s` more seconds, and would gain from it."""
        can_fall_back = request.user_agent.startswith(FALLS_BACK) and not request.all_or_nothing
        is_new = request.kind is Kind.BLOB and request.digest not in self._refused_until
        return can_fall_back and is_new and left_s >= LEFT_S_MIN and self._has_registry(request.repository.registry)

    async def leave_if_allowed(self, request: Request) -> bool:
        """Ask the coordinators, and `leave` the blob if they agree. The caller must then end its download."""
        name, roster = object_name(request.repository.registry, request.digest), self._claims.roster()
        for scope in Scope if roster.zoned else [Scope.CLUSTER]:
            claim = Claim(scope, name, slow=roster.me.name, trial=True, limited=True)
            if await self._claims.claim(claim) != Lead():  # an escape means that no coordinator answered
                return False
        self.leave(request)
        return True

    def leave(self, request: Request) -> None:
        """Leave the blob to the runtime, without asking a coordinator."""
        self._refused_until[request.digest] = asyncio.get_running_loop().time() + REFUSED_S
        if len(self._refused_until) > BLOBS_MAX:
            del self._refused_until[next(iter(self._refused_until))]
        log.info("the agent is short of CPU, so the runtime downloads the rest of %s itself", request.digest)
