"""Finds out which of the runtime's caches refuse the agent, before any pull has shown it.

The outage check needs that on every node, because the tags behind such a cache get no last known image
(`mirror.upstream.mirrors`). Each cache is asked for a tag with HEAD, as by a pod without a pull secret. Asking for
every image would load the cache, so the first one that it does not refuse stands for the registry's others. A
repository for which a pull has been refused is asked for separately.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from cachetools import LRUCache

from mirror.core.content.source import Request
from mirror.core.oci import ACCEPT, Kind
from mirror.upstream.challenge import basic_header
from mirror.upstream.endpoints import read_host
from mirror.upstream.prefetch_logins import USERNAME

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mirror.core.oci import Repository, Tag
    from mirror.upstream.bypasses import Bypasses
    from mirror.upstream.endpoints import Endpoint, Registries
    from mirror.upstream.mirrors import Ask, Mirrors
    from mirror.upstream.prefetch_logins import PrefetchLogins

CHECK_S_MAX: Final = 8.0
"""How long a cache and its token server may take. A slower cache is unchecked, unless it has served the agent."""
RESULTS_MAX: Final = 65_536
"""The maximum number of repositories with a result."""
TRIES_MAX: Final = 3
"""The number of repositories that a cache must refuse, if there are as many. It may have blocked a single one."""


class CacheCheck:
    """`refusing` and `unchecked` have the host of such a cache for each repository, as of its latest check."""

    def __init__(
        self, registries: Registries, mirrors: Mirrors, logins: PrefetchLogins, bypasses: Bypasses, head: Ask[None]
    ) -> None:
        self._registries, self._mirrors, self._logins, self._head = registries, mirrors, logins, head
        self._bypasses = bypasses
        self.refusing: LRUCache[Repository, str] = LRUCache(RESULTS_MAX)
        self.unchecked: LRUCache[Repository, str] = LRUCache(RESULTS_MAX)

    async def run(self, tags: Mapping[Repository, Tag]) -> None:
        """Check all caches of these repositories, also those behind one that works."""
        behind: defaultdict[tuple[Repository | str, Endpoint], list[Request]] = defaultdict(list)
        for repository, tag in tags.items():
            registry, request = repository.registry, Request(repository, Kind.MANIFEST, tag, accept=ACCEPT)
            podmans = replace(request, all_or_nothing=True)
            asked = dict.fromkeys(self._registries.route(podmans), podmans)
            asked |= dict.fromkeys(self._registries.route(request), request)
            fallback, last = self._registries.fallback(registry), self._registries.endpoints(registry)[-1]
            if fallback and read_host(fallback.url) != read_host(last.url):  # as in `Mirrors.first`
                asked[fallback] = request
            for cache, each in asked.items():
                is_cache = self._registries.is_runtimes(registry, cache) and cache.resolves
                if is_cache and not self._registries.is_address_of(registry, cache):
                    behind[repository if self._bypasses.refusing(repository) else registry, cache].append(each)
        results = await asyncio.gather(*(self._refuses(cache, each) for (_, cache), each in behind.items()))
        for repository in tags:
            self.refusing.pop(repository, None)
            self.unchecked.pop(repository, None)
        for ((_, cache), requests), refuses in zip(behind.items(), results, strict=True):
            if refuses is not False:
                found = self.refusing if refuses else self.unchecked
                found.update(dict.fromkeys((each.repository for each in requests), read_host(cache.url)))
        for repository, tag in tags.items():
            if repository not in self.refusing and repository not in self.unchecked:
                self._bypasses.passed(Request(repository, Kind.MANIFEST, tag))

    async def _refuses(self, cache: Endpoint, requests: list[Request]) -> bool | None:
        has_served = any(self._mirrors.has_served(cache, each.repository) for each in requests)
        try:
            async with asyncio.timeout(CHECK_S_MAX):
                for request in requests[:TRIES_MAX]:
                    # With a ticket, the agent fetches the anonymous token that the runtime would fetch.
                    with self._logins.issue(request.repository, []) as ticket:
                        asked = replace(request, authorization=basic_header(USERNAME, ticket.password))
                        if not await self._mirrors.refuses(cache, asked, self._head, has_login=has_served):
                            return False
        except TimeoutError:
            return False if has_served else None
        return True
