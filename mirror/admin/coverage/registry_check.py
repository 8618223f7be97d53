"""Asks the registries whether they still have the needed images, for `skvaller images --at-risk --ask-registries`.

A pull of a deleted tag fails even if nodes hold its image. The result is only a hint, because a registry or a proxy may
also answer 404 for a private image. The requests bypass the agent's listener, so they move no tag in the cluster.

A cache would move its own tag, to an image whose layers nobody fetches. So behind a cache, the request names the tag's
last known digest, and a tag without one stays unconfirmed.

That misses a deleted tag whose image still exists. An imported image is reported as deleted, because no registry has
it.
"""

import asyncio
import time
from typing import TYPE_CHECKING, Any, Final

from mirror.core.content.source import Request
from mirror.core.errors import RefusedError, SourceError
from mirror.core.oci import Kind, Tag, parse_image_name
from mirror.prefetch.credentials import Login
from mirror.upstream.prefetch_logins import USERNAME

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from mirror.core.oci import Digest, Repository
    from mirror.prefetch.job_logins import JobLogins
    from mirror.upstream.source import Upstream

ROUND_S_MAX: Final = 4.0
"""The time after which one report starts no more requests. The next report continues with the remaining images."""
ANSWER_S_MAX: Final = 10.0
"""The time limit for one image, including its login."""
KEEP_S: Final = 60.0
"""How long the answers are reused after the last request to a registry, because any local client can ask for them."""
AT_ONCE: Final = 4
FAILURES_MAX: Final = 8
"""The number of unanswered requests after which a registry is not asked for its remaining images."""


class RegistryCheck:
    """Sends one HEAD for each image, with the logins of automatic copies."""

    def __init__(
        self, upstream: Upstream, logins: JobLogins, last_digest: Callable[[Repository, Tag], Digest | None]
    ) -> None:
        self._last_digest = last_digest
        self._upstream = upstream
        self._logins = logins
        self._statuses: dict[str, int | None] = {}
        self._failures: dict[str, int] = {}
        self._asked_at = float("-inf")
        self._lock = asyncio.Lock()

    async def check(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the names that are `not_found` or `unconfirmed`, and the numbers of `found` and `unasked` ones."""
        until = time.monotonic() + ROUND_S_MAX
        async with self._lock:
            if time.monotonic() > self._asked_at + KEEP_S:
                self._statuses = {}
                self._failures = {}
            statuses = self._statuses = {name: self._statuses[name] for name in names if name in self._statuses}
            remaining = (name for name in names if name not in statuses)

            async def ask_some() -> None:
                for name in remaining:
                    statuses[name] = await self._status(name)
                    self._asked_at = time.monotonic()
                    if self._asked_at >= until:
                        return

            await asyncio.gather(*(ask_some() for _ in range(AT_ONCE)))
        return {
            "found": sum(status == 200 for status in statuses.values()),
            "not_found": sorted(name for name, status in statuses.items() if status == 404),
            "unconfirmed": sorted(name for name, status in statuses.items() if status not in {200, 404}),
            "unasked": len(names) - len(statuses),
        }

    async def _status(self, name: str) -> int | None:
        repository, reference = parse_image_name(name)
        if self._failures.get(repository.registry, 0) >= FAILURES_MAX:
            return None
        if isinstance(reference, Tag) and self._upstream.cache_check.has_cache(repository.registry):
            if not (digest := self._last_digest(repository, reference)):
                return None
            reference = digest
        try:
            async with asyncio.timeout(ANSWER_S_MAX), self._logins.open(repository, None, "") as login:
                # With a ticket, the upstream answers a challenge itself.
                with self._upstream.prefetch_logins.issue(repository, []) as anonymous:
                    header = (login or Login(USERNAME, anonymous.password)).header
                    request = Request(repository, Kind.MANIFEST, reference, authorization=header)
                    await self._upstream.confirm(request)
        except RefusedError as refusal:
            return refusal.status
        except SourceError, TimeoutError:
            self._failures[repository.registry] = self._failures.get(repository.registry, 0) + 1
            return None
        return 200
