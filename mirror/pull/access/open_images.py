"""Knows the objects of the open images of a mixed repository (`mirror.pull.access.open_here`), for pulls in an outage.

A client that is admitted to such an image must not get the layers of the private ones beside it.
"""

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.core.content.manifest import listed
from mirror.core.content.source import read_all
from mirror.core.content.trace import RequestTrace
from mirror.core.errors import SourceError
from mirror.core.expiring_cache import expiring_cache
from mirror.core.oci import MANIFEST_BYTES_MAX, Kind

if TYPE_CHECKING:
    from collections.abc import Hashable

    from cachetools import TTLCache

    from mirror.core.content.source import Request, Source
    from mirror.core.oci import Digest
    from mirror.pull.access.open_here import OpenHere

PULL_S: Final = 3600.0
"""How long the objects of an admitted image are served."""


class OpenImages:
    """`manifests` serves manifests from this node's store and from peers."""

    def __init__(self, open_here: OpenHere, manifests: Source) -> None:
        self._open = open_here
        self._manifests = manifests
        self._images: TTLCache[Hashable, Digest] = expiring_cache(PULL_S)  # by repository and object

    async def begin(self, request: Request) -> bool:
        """Return whether a request by digest is for an open image. If so, its objects can follow."""
        if request.kind is not Kind.MANIFEST or not self._open.image_answer(request.repository, request.digest):
            return False
        self._images[request.repository, request.digest] = request.digest
        return await self.continues(request)

    async def continues(self, request: Request) -> bool:
        """Whether a request is for an object of an image that `begin` has admitted, and that is still open."""
        repository = request.repository
        image = self._images.get((repository, request.digest))
        if image is None or not self._open.image_answer(repository, image):
            return False
        if request.kind is Kind.MANIFEST:
            with suppress(SourceError):
                content = await self._manifests.open(replace(request, range=None, trace=RequestTrace()))
                for each in listed(await read_all(content.body, MANIFEST_BYTES_MAX)):
                    self._images[repository, each.digest] = image
        return True
