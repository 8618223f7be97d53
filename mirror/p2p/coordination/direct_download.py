"""Leaves a blob to the runtime when the agent is too short of CPU to download it at full speed.

To *leave* a blob, the agent ends its response, and answers containerd's requests for the blob with 404. containerd then
continues at the registry, at the same offset. Each refused request extends this *refusal*, which ends after `REFUSED_S`
without a request.

The runtime's download costs another copy from the registry, and no node can follow it. So an agent that has a lease, or
that is downloading from a peer, first asks the blob's coordinator. The coordinator decides as follows:

| when | the download |
|---|---|
| another node with little CPU has claimed the blob | stays with the agent, because one copy matters more than speed |
| another node has just left the blob to its runtime | stays with the agent, for the same reason |
| the agent leads and has followers | stays until a follower takes the lease (`mirror.p2p.coordination.overtaking`) |
| a follower has just taken over the lease | stays with the agent, because following that node takes less CPU |
| otherwise | goes to the runtime |

In two cases the agent does not ask, because it would take its own copy from the registry anyway:

- The agent is already downloading from the registry without a lease.
- The agent is overloaded, has waited too long for its peers, and is about to go to the registry without a lease. It
  sends the runtime there instead. If the agent went itself, it might respond only after the runtime has given up, and
  both would download the blob.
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
"""The User-Agent prefix of containerd, the only client that resumes a blob at its next configured host."""
LEFT_S_MIN: Final = 2.0
"""The minimum remaining time of a download that is left to the runtime. One that ends sooner stays with the agent."""
REFUSED_S: Final = 5.0
"""How long the agent keeps refusing a blob after the runtime's last request for it.

It is shorter than the 10 s after which a kubelet retries a failed pull, so that the retry goes through the agent.
"""
BLOBS_MAX: Final = 1024
"""The maximum number of blobs that are remembered as left to the runtime."""
REASON: Final = "the agent is short of CPU, so the runtime downloads this blob itself"

log = logging.getLogger("mirror.herd")


class DirectDownloads:
    """The blobs that this agent has left to its runtime.

    The last `BLOBS_MAX` of them are remembered, and are not left a second time. So if the runtime cannot reach the
    registry itself, and tries again after the refusal has ended, the agent serves the blob.

    `has_registry` says whether the runtime could pull directly from the registry of that name. For images that were
    pushed to the cluster it cannot.
    """

    def __init__(self, claims: Claims, has_registry: Callable[[str], bool]) -> None:
        self._has_registry = has_registry
        self._claims = claims
        self._refused_until: dict[Digest, float] = {}

    def check(self, request: Request) -> None:
        """Raise `NotFoundError` if containerd is to download this blob itself, and extend the refusal."""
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
        for scope in Scope if roster.zoned else [Scope.CLUSTER]:  # with zones, the zone's coordinator must agree too
            # A trial that names its own sender as `slow` asks for permission for a download by the runtime.
            claim = Claim(scope, name, slow=roster.me.name, trial=True, limited=True)
            # Only a plain `Lead()` is a permission. `Lead(escape=True)` means that no coordinator answered.
            if await self._claims.claim(claim) != Lead():
                return False
        self.leave(request)
        return True

    def leave(self, request: Request) -> None:
        """Leave the blob to the runtime, without asking a coordinator."""
        self._refused_until[request.digest] = asyncio.get_running_loop().time() + REFUSED_S
        if len(self._refused_until) > BLOBS_MAX:
            del self._refused_until[next(iter(self._refused_until))]
        log.info("the agent is short of CPU, so the runtime downloads the rest of %s itself", request.digest)
