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
from enum import Enum, auto
from math import inf
from typing import TYPE_CHECKING, Final

from cachetools import LRUCache

from mirror.core.content.source import Request
from mirror.core.errors import OverQuotaError, SourceError
from mirror.core.expiring_cache import ExpiringCache
from mirror.core.oci import ACCEPT, Kind
from mirror.upstream.challenge import basic_header
from mirror.upstream.endpoints import read_host
from mirror.upstream.error_responses import is_caused_by
from mirror.upstream.late_caches import SILENT_WAIT_S
from mirror.upstream.prefetch_logins import USERNAME

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from mirror.core.oci import Descriptor, Repository, Tag
    from mirror.upstream.bypasses import Bypasses
    from mirror.upstream.endpoints import Endpoint, Registries
    from mirror.upstream.mirrors import Ask, Mirrors
    from mirror.upstream.prefetch_logins import PrefetchLogins

CHECK_S_MAX: Final = 8.0
"""The time for all requests. A repository without an answer is unchecked, unless it was served or has a result."""
SILENT_S: Final = 20.0
"""For how long a cache that answered nothing gets only `SILENT_WAIT_S`, because reports wait for each other."""
AT_ONCE: Final = 8
"""The number of parallel requests to a cache. This many repositories are asked for even after a recent pass."""
PASSED_S: Final = 3600.0
"""How long a pass is reused for the other repositories."""
RESULTS_MAX: Final = 65_536
"""The maximum number of repositories with a result."""


class _Result(Enum):
    UNKNOWN = auto()
    PASSED = auto()
    WANTS_LOGIN = auto()
    REFUSED = auto()


class CacheCheck:
    """`refusing` and `unchecked` have the host of such a cache for each repository, as of its latest check."""

    def __init__(
        self, registries: Registries, mirrors: Mirrors, logins: PrefetchLogins, bypasses: Bypasses, ask: Ask[Descriptor]
    ) -> None:
        self._registries, self._mirrors, self._logins, self._ask = registries, mirrors, logins, ask
        self._bypasses = bypasses
        self._results: LRUCache[tuple[Endpoint, Repository], tuple[_Result, float]] = LRUCache(RESULTS_MAX)
        self._private: dict[Endpoint, Repository] = {}  # one that a pod's credentials have opened
        self._silent: ExpiringCache[bool] = ExpiringCache(SILENT_S)
        self.refusing: LRUCache[Repository, str] = LRUCache(RESULTS_MAX)
        self.unchecked: LRUCache[Repository, str] = LRUCache(RESULTS_MAX)

    async def run(self, tags: Mapping[Repository, Tag]) -> None:
        """Check all caches of these repositories, also those behind one that works."""
        behind: defaultdict[Endpoint, list[Request]] = defaultdict(list)
        plain = [Request(repository, Kind.MANIFEST, tag, accept=ACCEPT) for repository, tag in tags.items()]
        for request in plain:
            for cache, asked in self._caches(request):
                behind[cache].append(asked)
        await asyncio.gather(*map(self._check, behind, behind.values()))
        for repository in tags:
            self.refusing.pop(repository, None)
            self.unchecked.pop(repository, None)
        doubtful = set()
        for cache, requests in behind.items():
            host = read_host(cache.url)
            results = {each.repository: self._latest(cache, each.repository)[0] for each in requests}
            for repository, result in results.items():
                if result is not _Result.PASSED:
                    doubtful.add(repository)
                if self._is_refusal(cache, result):
                    self.refusing[repository] = host
                elif result is _Result.UNKNOWN and (cache.url, repository) not in self._mirrors.served_to_pods:
                    self.unchecked[repository] = host
            if doubtful.isdisjoint(results) and host not in self.refusing.values():
                self._bypasses.cache_works(host)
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

    async def _check(self, cache: Endpoint, requests: list[Request]) -> None:
        """Ask a cache for the repositories that are due, starting with the oldest result."""
        clock = asyncio.get_running_loop().time
        began_at = clock()

        def is_reusable(request: Request) -> bool:
            result, at = self._latest(cache, request.repository)
            return began_at - at <= PASSED_S and not self._is_refusal(cache, result)

        async def work() -> None:
            while due:
                request = due.pop(0)
                if (result := await self._ask_one(cache, request)) is not _Result.UNKNOWN:
                    self._results[cache, request.repository] = result, clock()
                if result is _Result.WANTS_LOGIN and self._mirrors.served_to_pods.get((cache.url, request.repository)):
                    self._private[cache] = request.repository

        for request in (each for each in requests if self._bypasses.refusing(each.repository)):
            self._results.pop((cache, request.repository), None)
        oldest = sorted(requests, key=lambda each: (is_reusable(each), self._latest(cache, each.repository)[1]))
        due = [each for number, each in enumerate(oldest) if number < AT_ONCE or not is_reusable(each)]
        is_silent = self._silent.get(cache)
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENT_WAIT_S if is_silent else CHECK_S_MAX):
                await asyncio.gather(*(work() for _ in range(AT_ONCE)))
        if not is_silent and all(self._latest(cache, each.repository)[1] <= began_at for each in requests):
            self._silent.put(cache, value=True)

    async def _ask_one(self, cache: Endpoint, request: Request) -> _Result:
        # With a ticket, the agent fetches the anonymous token that the runtime would fetch.
        with self._logins.issue(request.repository, [], outlasts=False) as ticket:
            request = replace(request, authorization=basic_header(USERNAME, ticket.password))
            try:
                await self._mirrors.ask_once(cache, request, self._ask)
            except TimeoutError:
                return _Result.UNKNOWN
            except SourceError as error:
                if is_caused_by(error, TimeoutError, OverQuotaError):
                    return _Result.UNKNOWN
                if self._mirrors.is_obstacle(cache, request, error):
                    return _Result.WANTS_LOGIN if getattr(error, "status", 0) in {401, 403} else _Result.REFUSED
        return _Result.PASSED

    def _latest(self, cache: Endpoint, repository: Repository) -> tuple[_Result, float]:
        """Return the latest result, and its time."""
        return self._results.get((cache, repository), (_Result.UNKNOWN, -inf))

    def _is_refusal(self, cache: Endpoint, result: _Result) -> bool:
        # While the check is refused what a pod has got, the pods have a pull secret for this cache.
        has_secret = cache in self._private and self._latest(cache, self._private[cache])[0] is _Result.WANTS_LOGIN
        return result is _Result.REFUSED or (result is _Result.WANTS_LOGIN and not has_secret)
