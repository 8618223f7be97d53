"""Finds out which of the runtime's caches refuse the agent, before any pull has shown it.

The outage check needs that on every node, because the tags behind such a cache get no last known image
(`mirror.upstream.mirrors`). Each cache is asked for one tag of each repository, as by a pod without a pull secret. To
spare the cache, most repositories that have passed recently are not asked for again.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final

from cachetools import LRUCache

from mirror.core.content.source import Request
from mirror.core.errors import OverQuotaError, SourceError
from mirror.core.oci import ACCEPT, Kind
from mirror.upstream.challenge import basic_header
from mirror.upstream.endpoints import read_host
from mirror.upstream.error_responses import is_caused_by
from mirror.upstream.prefetch_logins import USERNAME

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from mirror.core.oci import Descriptor, Repository, Tag
    from mirror.upstream.bypasses import Bypasses
    from mirror.upstream.endpoints import Endpoint, Registries
    from mirror.upstream.mirrors import Ask, Mirrors
    from mirror.upstream.prefetch_logins import PrefetchLogins

CHECK_S_MAX: Final = 8.0
"""The time for all requests. A repository without an answer is unchecked, unless it was served or has passed."""
AT_ONCE: Final = 8
"""The number of parallel requests to a cache. This many repositories are asked for even after a recent pass."""
PASSED_S: Final = 3600.0
"""How long a pass is reused for the other repositories."""
RESULTS_MAX: Final = 65_536
"""The maximum number of repositories with a result."""


class CacheCheck:
    """`refusing` and `unchecked` have the host of such a cache for each repository, as of its latest check."""

    def __init__(
        self, registries: Registries, mirrors: Mirrors, logins: PrefetchLogins, bypasses: Bypasses, ask: Ask[Descriptor]
    ) -> None:
        self._registries, self._mirrors, self._logins, self._ask = registries, mirrors, logins, ask
        self._bypasses = bypasses
        self._passed_at: LRUCache[tuple[Endpoint, Repository], float] = LRUCache(RESULTS_MAX)
        self.refusing: LRUCache[Repository, str] = LRUCache(RESULTS_MAX)
        self.unchecked: LRUCache[Repository, str] = LRUCache(RESULTS_MAX)

    async def run(self, tags: Mapping[Repository, Tag]) -> None:
        """Check all caches of these repositories, also those behind one that works."""
        behind: defaultdict[Endpoint, list[Request]] = defaultdict(list)
        plain = [Request(repository, Kind.MANIFEST, tag, accept=ACCEPT) for repository, tag in tags.items()]
        for request in plain:
            for cache, asked in self._caches(request):
                behind[cache].append(asked)
        results = await asyncio.gather(*map(self._check, behind, behind.values()))
        for repository in tags:
            self.refusing.pop(repository, None)
            self.unchecked.pop(repository, None)
        doubtful = set()
        for (cache, requests), refusals in zip(behind.items(), results, strict=True):
            served = {each.repository for each in requests if self._mirrors.has_served(cache, each.repository)}
            wants_login = {each for each, error in refusals.items() if getattr(error, "status", 0) in {401, 403}}
            # If a pod has got what the check is refused, the pods have a pull secret for this cache.
            excused = wants_login if wants_login & served else set()
            for repository in (each.repository for each in requests if (cache, each.repository) not in self._passed_at):
                doubtful.add(repository)
                if repository in refusals and repository not in excused:
                    self.refusing[repository] = read_host(cache.url)
                elif repository not in refusals and repository not in served:
                    self.unchecked[repository] = read_host(cache.url)
        for request in (each for each in plain if each.repository not in doubtful):
            self._bypasses.passed(request)

    def _caches(self, request: Request) -> Iterator[tuple[Endpoint, Request]]:
        """Yield each cache that a runtime may ask, with that runtime's request."""
        registries, registry = self._registries, request.repository.registry
        podmans = replace(request, all_or_nothing=True)
        asked = dict.fromkeys(registries.route(podmans), podmans) | dict.fromkeys(registries.route(request), request)
        fallback = registries.fallback(registry)
        if fallback and read_host(fallback.url) != read_host(registries.endpoints(registry)[-1].url):
            asked[fallback] = request  # `Mirrors.first` ignores a refusal at another path of the same host
        for cache, each in asked.items():
            is_cache = registries.is_runtimes(registry, cache) and not registries.is_address_of(registry, cache)
            if is_cache and cache.resolves:
                yield cache, each

    async def _check(self, cache: Endpoint, requests: list[Request]) -> dict[Repository, SourceError]:
        """Ask a cache, record the repositories that pass, and return the errors for those that it refuses."""
        now = asyncio.get_running_loop().time()
        refusals: dict[Repository, SourceError] = {}

        def age_s(request: Request) -> float:
            return now - self._passed_at.get((cache, request.repository), -inf)

        async def ask(request: Request) -> None:
            # With a ticket, the agent fetches the anonymous token that the runtime would fetch.
            with self._logins.issue(request.repository, []) as ticket:
                request = replace(request, authorization=basic_header(USERNAME, ticket.password))
                try:
                    await self._mirrors.ask_cache(cache, request, self._ask)
                except TimeoutError:
                    return
                except SourceError as error:
                    if is_caused_by(error, TimeoutError, OverQuotaError):
                        return
                    if self._mirrors.is_obstacle(cache, request, error):
                        refusals[request.repository] = error
                        self._passed_at.pop((cache, request.repository), None)
                        return
            self._passed_at[cache, request.repository] = now

        async def work() -> None:
            while due:
                await ask(due.pop(0))

        for request in (each for each in requests if self._bypasses.refusing(each.repository)):
            self._passed_at.pop((cache, request.repository), None)
        oldest = sorted(requests, key=age_s, reverse=True)
        due = [each for number, each in enumerate(oldest) if number < AT_ONCE or age_s(each) > PASSED_S]
        with suppress(TimeoutError):
            async with asyncio.timeout(CHECK_S_MAX):
                await asyncio.gather(*(work() for _ in range(AT_ONCE)))
        return refusals
