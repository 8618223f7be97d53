"""Refuses an image index to a CI job if the job could not get its platform's manifest afterwards.

An *index* here is an OCI image index, which lists one manifest for each platform. Buildah, podman and skopeo request
the rest of an image from the host that served the index. So if the agent then hits the registry's rate limit, the job
fails. A job that is refused the index instead falls back to the registry, with its own login.

These clients do not say which platform they want. The agent cannot fetch every platform's manifest in advance, because
the registry counts each as one pull. So before it serves an index, the agent fetches the likely ones:

- The manifests for the platforms of the cluster's nodes, on which the jobs run.
- Up to `MISSED_MAX` manifests that a job recently failed to get because of the rate limit. For example, a build for
  arm64 on amd64 nodes fails once. Its retry is refused the index, and falls back.

The index is refused if the rate limit blocks any of these manifests. It is also refused if all of them are unavailable
for other reasons, such as an outage. If only some are, the index is served, because falling back would not help a job
in an outage.
"""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.ci.rules import stays_with_mirror
from mirror.ci.single_flight import SingleFlight
from mirror.core.content.manifest import descriptors, listed
from mirror.core.content.platforms import best_first
from mirror.core.content.source import MemoryBody, read_all
from mirror.core.errors import OverQuotaError, SourceError, UnavailableError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import MANIFEST_BYTES_MAX, Kind
from mirror.upstream.error_responses import is_caused_by

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable

    from cachetools import TTLCache

    from mirror.core.content.manifest import Described
    from mirror.core.content.source import Content, Request, Source
    from mirror.core.oci import Descriptor

CHECK_S_MAX: Final = 3.0
"""The time limit for fetching a manifest that the index lists. After it, the manifest counts as available. A rate limit
is reported sooner than this, and a longer wait would delay jobs during an outage.
"""
MISSED_S: Final = 3600.0
"""How long a manifest that a job failed to get, because of the rate limit, is fetched before its index is served. While
that fetch hits the rate limit, the index is refused for all jobs.
"""
MISSED_MAX: Final = 8
"""The maximum number of such manifests that are fetched for one index."""


class WholeIndexes:
    """Checks an index's manifests before serving the index.

    `source` must serve a manifest only if its blobs are available. `platforms` returns the platforms of the cluster's
    nodes.
    """

    def __init__(self, source: Source, platforms: Callable[[], Iterable[str]]) -> None:
        self._source = source
        self._platforms = platforms
        self._missed: TTLCache[Hashable, bool] = expiring_cache(MISSED_S)
        self._fetching: SingleFlight[None] = SingleFlight()

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object without a check, because Buildah, podman and skopeo fetch manifests with GET."""
        return await self._source.resolve(request)

    async def open(self, request: Request) -> Content:
        """Open an object. Raises `SourceError`, also for an index whose image cannot be delivered."""
        if request.kind is Kind.BLOB or request.range or not (request.all_or_nothing and stays_with_mirror(request)):
            return await self._source.open(request)
        try:
            content = await self._source.open(request)
        except SourceError as error:
            if is_caused_by(error, OverQuotaError):
                self._missed[request.repository, request.reference] = True
            raise
        data = await read_all(content.body, MANIFEST_BYTES_MAX)
        if any(each.kind is Kind.MANIFEST for each in listed(data)):
            await self._check(request, descriptors(data))
        content.body = MemoryBody(data)
        return content

    async def _check(self, index: Request, entries: list[Described]) -> None:
        """Fetch those of an index's `entries` that jobs may need. Raises `SourceError` to refuse the index."""
        needed = [each for each in entries if self._missed.get((index.repository, each.digest))][:MISSED_MAX]
        needed += [each for platform in self._platforms() for each in best_first(entries, platform)[:1]]
        results = await asyncio.gather(*(self._failure(replace(index, reference=each.digest)) for each in needed))
        for failure in filter(None, results):
            if all(results) or is_caused_by(failure, OverQuotaError):
                raise failure

    async def _failure(self, manifest: Request) -> SourceError | None:
        """Fetch a manifest, and return the error if it is unavailable.

        Returns None if the registry refuses or lacks the manifest, or if the fetch times out.
        """

        async def fetch() -> None:
            await (await self._source.open(manifest)).body.aclose()

        try:
            async with asyncio.timeout(CHECK_S_MAX):
                await self._fetching.run((manifest.repository, manifest.digest), fetch)
        except TimeoutError:
            pass
        except SourceError as error:
            return error if is_caused_by(error, UnavailableError) else None
        return None
