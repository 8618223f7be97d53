"""Remembers the sizes that manifests state for their objects, so that a source with another size can be rejected at
once.

A manifest is verified by its digest, so its sizes can be trusted. Without this check, a registry or cache with a
truncated layer would fail the pull, because the runtime notices the truncation only at the end.

A size applies only within the manifest's own repository, because a manifest in another repository may list the same
digest with a wrong size.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

from mirror.core.content.manifest import listed
from mirror.core.content.source import MemoryBody, read_all
from mirror.core.oci import DOCKER_MANIFEST, MANIFEST_BYTES_MAX, OCI_MANIFEST, Digest, Kind

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from mirror.core.content.source import Content, Request
    from mirror.core.oci import Repository

SIZES_MAX: Final = 16384
"""The maximum number of remembered sizes, which then take about 5 MB. The oldest is dropped first."""
_IMAGE_TYPES: Final = (OCI_MANIFEST, DOCKER_MANIFEST)


class ExpectedSizes:
    """The sizes from recently served manifests.

    For each image manifest, `expect` is called with the request and the sizes of the objects that the client will
    request next.
    """

    def __init__(self, expect: Callable[[Request, Mapping[Digest, int]], None]) -> None:
        self._expect = expect
        self._sizes: FIFOCache[tuple[Repository, Digest], int] = FIFOCache(SIZES_MAX)

    def expected[R: Request](self, request: R) -> R:
        """Return the request with the size that its object must have, if that is known (`Request.size`)."""
        size = self._sizes.get((request.repository, request.digest))
        return request if size is None else replace(request, size=size)

    async def learn(self, request: Request, content: Content) -> Content:
        """If the content is a whole manifest, read it into memory and record the sizes that it lists. Returns
        `content`.
        """
        if request.kind is Kind.MANIFEST and content.positions and not content.partial:
            data = await read_all(content.body, MANIFEST_BYTES_MAX)
            sizes = {each.digest: each.size for each in listed(data) if each.size}
            self._learn(request.repository, sizes)
            request.trace.listed = tuple(sizes)
            if content.descriptor.media_type in _IMAGE_TYPES:
                self._expect(request, sizes)
            content.body = MemoryBody(data)
        return content

    def _learn(self, repository: Repository, sizes: dict[Digest, int]) -> None:
        for digest, size in sizes.items():
            self._sizes[repository, digest] = size
