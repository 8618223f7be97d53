"""Claims the leases for a manifest's objects in one batch, before the client requests them.

A claim asks the coordinator for a lease, and a verdict is the coordinator's response. When the client's request
arrives, the verdict is already here or on its way, so the lease does not delay the first objects.

A lease that no client uses within `EXPECTED_S` is released, because other nodes would otherwise wait for a leader that
has not started. Callers should claim only small objects early. The download of a large object may have to queue, and
all nodes would then depend on the first node that got the manifest.

The agent no longer uses this module. It remains for programs that were written against an earlier release.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING, Final

from mirror.p2p.coordination.messages import End, Lead, Release, Wait

if TYPE_CHECKING:
    from collections.abc import Iterable

    from mirror.p2p.coordination.claims import Claims
    from mirror.p2p.coordination.messages import Claim, Scope, Verdict

EXPECTED_S: Final = 1.0
"""How long an early claim is kept. A runtime requests its first objects right after the manifest, but may take minutes
to reach the others of a large image.
"""
EXPECTED_MAX: Final = 32
"""The maximum number of early claims per manifest. Runtimes fetch a few objects at a time, so further claims would
expire unused.
"""


class Expected:
    """The claims that this node made before a client requested the objects."""

    def __init__(self, claims: Claims) -> None:
        self._claims = claims
        self._verdicts: dict[tuple[Scope, str], asyncio.Future[Verdict]] = {}

    def expect(self, claims: Iterable[Claim]) -> None:
        """Send these claims now, and keep their verdicts for `EXPECTED_S`."""
        for claim in islice(claims, EXPECTED_MAX):
            key = claim.scope, claim.object
            if key not in self._verdicts:
                self._verdicts[key] = asyncio.get_running_loop().create_future()
                self._claims.spawn(self._keep(claim, self._verdicts[key]))

    async def claim(self, claim: Claim, *, patient: bool = False) -> Verdict:
        """Return the verdict of an early claim. Call `Claims.claim` if there is none, or if it is `Wait`."""
        key = claim.scope, claim.object
        if expected := self._verdicts.get(key):
            verdict = await asyncio.shield(expected)
            if self._verdicts.pop(key, None) is not None and not isinstance(verdict, Wait):
                return verdict
        return await self._claims.claim(claim, patient=patient)

    async def _keep(self, claim: Claim, future: asyncio.Future[Verdict]) -> None:
        verdict: Verdict = Wait(0)
        try:
            verdict = await self._claims.claim(claim)
        finally:
            future.set_result(verdict)
        await asyncio.sleep(EXPECTED_S)
        key = claim.scope, claim.object
        if self._verdicts.get(key) is future:
            del self._verdicts[key]
            if isinstance(verdict, Lead):
                self._claims.release(Release(claim.scope, claim.object, End.LOST))
