"""Downloads the objects of a pushed image that this node lacks.

A *record* maps a name to a pushed image. An *offer* is a record with version 0, whose push is not committed yet. A
*holder* here is a node that has an object in its push directory, which is separate from the store of its runtime.

Objects normally come from holders. A *repair* restores a committed image that the holders cannot supply, from the
stores of nodes that have pulled it. A push must not use those stores, or it would get access to blobs that were never
pushed.
"""

import asyncio
import logging
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.source import Request, read_chunks
from mirror.core.errors import CorruptError, NotFoundError, UnavailableError
from mirror.core.oci import Digest, Kind, Repository
from mirror.p2p.cluster.keys import content_key, is_advertised
from mirror.push.manifests import OBJECTS_MAX, InvalidManifestError, Manifest

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from gossip import Node
    from mirror.core.content.source import Source
    from mirror.push.catalog import Record
    from mirror.push.directory import Directory
    from mirror.push.reports import Reports

SOURCES_MAX: Final = 3
"""The maximum number of holders that are tried for a blob whose download breaks off or has wrong bytes."""

log = logging.getLogger(__name__)


class Fetcher:
    """Downloads pushed objects from other nodes into this node's directory.

    `holders` serves the blobs in other nodes' push directories. `runtimes` serves the blobs in the nodes' stores, which
    have them if they have pulled the image.
    """

    def __init__(self, node: Node, reports: Reports, directory: Directory, holders: Source, runtimes: Source) -> None:
        self._node = node
        self._reports = reports
        self._directory = directory
        self._holders = holders
        self._runtimes = runtimes
        self._fetching: dict[Digest, asyncio.Event] = {}

    async def gather(
        self,
        repository: Repository,
        root: Digest,
        pin: Callable[[Digest], None],
        *,
        partial: bool = False,
        from_runtimes: bool = False,
        admit: Callable[[dict[Digest, int]], None] | None,
    ) -> dict[Digest, int]:
        """Fetch the missing objects of the image whose top manifest is `root`. Return the sizes of all its objects.

        - `pin` is called with each object's digest, so that the caller can keep the object.
        - `partial` skips the manifests in an index that no node has, such as platforms that were not pushed.
        - `from_runtimes` also uses the nodes' stores. It is for repairs only.
        - `admit` is called with the sizes of the objects that a manifest lists, and may raise before they are fetched.

        Raises `NotFoundError` if no node has a required object, another `SourceError`, or `InvalidManifestError`.
        """

        def exists(digest: Digest, kind: Kind = Kind.BLOB) -> bool:
            return self._reports.exists(digest, kind) or (from_runtimes and self._is_in_a_runtime(digest))

        sizes: dict[Digest, int] = {}
        manifests = [root]
        pin(root)
        await self._fetch(Request(repository, Kind.BLOB, root), from_runtimes)
        for digest in manifests:  # the list grows as indexes name further manifests
            data = await self._directory.reader.read(digest)
            sizes[digest] = len(data)
            listed = Manifest.parse(data).parts
            # Keep the listed objects that must be fetched. The first filter drops foreign layers (those with external
            # URLs) that no holder has. With `partial`, the second drops manifests that no node has.
            parts = [each for each in listed if not each.foreign or self._reports.exists(each.digest)]
            parts = [each for each in parts if not partial or each.kind is Kind.BLOB or exists(each.digest, each.kind)]
            if len(sizes) + len(parts) > OBJECTS_MAX:
                raise InvalidManifestError(f"the image has more than {OBJECTS_MAX} manifests and blobs")
            for part in parts:
                pin(part.digest)
                if not exists(part.digest):
                    raise NotFoundError(f"the image lists {part.digest}, which no node has; push it again")
            if admit:
                admit({each.digest: each.size for each in parts})
            await self._directory.blobs.require(
                sum(each.size for each in set(parts) if each.digest not in self._directory.blobs.sizes)
            )
            for part in parts:
                await self._fetch(Request(repository, Kind.BLOB, part.digest), from_runtimes)
                sizes[part.digest] = self._directory.blobs.sizes.get(part.digest, -1)
                if sizes[part.digest] != part.size:
                    raise InvalidManifestError(f"{part.digest} has {sizes[part.digest]} bytes, not {part.size}")
                if part.kind is Kind.MANIFEST and part.digest not in manifests:
                    manifests.append(part.digest)
        self._directory.blobs.approve(manifests)
        return sizes

    async def gather_record(
        self, record: Record, pin: Callable[[Digest], None], admit: Callable[[dict[Digest, int]], None] | None
    ) -> Collection[Digest]:
        """Fetch the objects of a record or an offer, and return their digests. Raises what `gather` raises.

        The first attempt uses the holders. If they cannot supply the image, a repair follows, provided that the record
        is committed and some node has pulled the image. A record without a digest, which marks a removed name, has no
        objects.
        """
        if record.digest is None:
            return ()
        repository = record.name.repository
        root = record.digest
        may_repair = bool(record.version) and self._is_in_a_runtime(root)
        for from_runtimes in (False, True) if may_repair else (False,):
            # The error of the first attempt is ignored only if a second attempt follows.
            with suppress(*(NotFoundError, UnavailableError) if may_repair and not from_runtimes else ()):
                sizes = await self.gather(repository, root, pin, partial=True, from_runtimes=from_runtimes, admit=admit)
                # `partial` skips the platforms that no node has, so check that all pushed ones were found.
                if sum(sizes.values()) >= record.size:
                    return sizes
        raise NotFoundError("no running node has all platforms of the image; push it again")

    def has_source(self, digest: Digest) -> bool:
        """Whether a holder or a runtime has an object."""
        return self._reports.exists(digest) or self._is_in_a_runtime(digest)

    def _is_in_a_runtime(self, digest: Digest) -> bool:
        """Whether some node's store has the object. Gossip's `holders` are not push directories here, but stores."""
        key = content_key(digest)
        return is_advertised(self._node, key)

    async def _fetch(self, request: Request, from_runtimes: bool) -> None:
        """Download a blob unless it is already here. Concurrent calls for the same blob wait for one download.

        Up to `SOURCES_MAX` attempts are made. Each excludes the nodes whose earlier responses failed.
        """
        digest = request.digest
        while (other := self._fetching.get(digest)) is not None:
            await other.wait()
        if digest in self._directory.blobs.sizes:
            return None
        source = self._runtimes if from_runtimes and self._is_in_a_runtime(digest) else self._holders
        self._fetching[digest] = asyncio.Event()
        try:
            for _ in range(SOURCES_MAX - 1):
                tried: list[str] = []
                with suppress(UnavailableError):
                    return await self._download(request, source, tried)
                request = DownloadRequest.of(request).without(tried)
            await self._download(request, source, [])
        finally:
            self._fetching.pop(digest).set()

    async def _download(self, request: Request, source: Source, tried: list[str]) -> None:
        """Make one attempt to download a blob. The node that serves it is appended to `tried`."""
        content = await source.open(request)
        tried.append(content.holder)
        upload = self._directory.begin(request.digest.algorithm)
        try:
            async with aclosing(content.body), aclosing(read_chunks(content.body)) as chunks:
                await self._directory.blobs.require(content.descriptor.size or 0)
                await upload.append(chunks)
            await upload.commit(request.digest)
        except CorruptError as error:
            log.warning("%s has a damaged copy of a pushed blob: %s", content.holder or "this node", error)
            raise
        finally:
            await upload.abort()
