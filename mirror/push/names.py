"""What pushing and removing a name mean, apart from HTTP, and the list of pushed images."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from mirror.errors import NotFoundError
from mirror.oci import Digest, InvalidReferenceError, Kind
from mirror.push.catalog import IMAGES_MAX, NAME_CHARACTERS_MAX, Name, Record
from mirror.push.directory import NoSpaceError
from mirror.push.manifests import InvalidManifestError, Manifest

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable

    from mirror.push.directory import Directory
    from mirror.push.replicator import Replicator

REGISTRY: Final = "skvaller.internal"


class InUseError(Exception):
    """The object belongs to a pushed image, and goes only with that image. Nothing was changed."""


class Names:
    """Pushes expire after `expiry_s`, or never if that is 0. `protects` says whether any registry is protected."""

    def __init__(
        self, replicator: Replicator, directory: Directory, expiry_s: int, protects: Callable[[], bool]
    ) -> None:
        self._replicator = replicator
        self._directory = directory
        self._expiry_s = expiry_s
        self._protects = protects

    async def push(
        self, name: Name, data: bytes, is_abandoned: Callable[[], Awaitable[bool]] | None = None
    ) -> tuple[Record, list[str]]:
        """Make a name mean a manifest, unless the client has left by then. Returns its record and its holders.

        Raises `InvalidManifestError`, `InvalidReferenceError`, and `SourceError`: `NotFoundError` if the manifest
        lists something that was not pushed.
        """
        manifest = Manifest.parse(data)
        digest = name.reference if isinstance(name.reference, Digest) else Digest.of(data)
        self._check(name)
        with self._directory.pinned() as pin:
            pin(digest)
            upload = self._directory.begin(digest.algorithm)
            try:
                await upload.append(_once(data))
                await upload.commit(digest)
            finally:
                await upload.abort()
            try:
                # A foreign layer is not pushed, so nothing would prove that the client may have it.
                sizes = await self._replicator.gather(name.repository, digest, pin, foreign_too=self._protects())
            except (NotFoundError, InvalidManifestError):
                self._directory.release(digest)
                raise
            now = int(self._replicator.now())
            expires_at = now + self._expiry_s if self._expiry_s else 0
            record = Record(name, digest, sum(sizes.values()), manifest.subject, now, expires_at)
            holders = await self._replicator.commit(record, sizes, is_abandoned)
        await self._absorb(name, manifest)
        return record, holders

    async def remove(self, name: Name) -> bool:
        """Remove a tag, or a digest with all its tags. Returns False if it is unknown. Raises `SourceError`."""
        await self._replicator.joined.wait()
        catalog, now = self._replicator.catalog, self._replicator.now()
        images = catalog.images(now, name.repository)
        names = [each.name for each in images if name.reference in {each.name.reference, each.digest}]
        for each in names:
            await self._replicator.remove(each, only=name.reference if isinstance(name.reference, Digest) else None)
        if isinstance(name.reference, Digest):
            if not names and self._is_used(name.reference):
                raise InUseError(f"{name} is part of another image; remove that image")
            self._directory.release(name.reference)
        return bool(names) or name in catalog.winners

    def keep_blob(self, digest: Digest) -> bool:
        """Whether a blob was pushed before, so that a manifest may list it. Blobs of registries never count."""
        self._directory.touch(digest)
        return self._replicator.exists(digest)

    def remove_blob(self, digest: Digest) -> bool:
        """Delete an uploaded blob that no image lists. Returns False if it is unknown. Raises `InUseError`."""
        existed = self._replicator.exists(digest)
        if self._is_used(digest):
            raise InUseError(f"{digest} is part of an image; remove that image")
        self._directory.release(digest)
        return existed

    def view(self) -> list[dict[str, Any]]:
        """The pushed images of the cluster, for the local API."""
        placement = self._replicator.placement()
        return [
            {
                "name": str(record.name),
                "digest": str(record.digest),
                "size": record.size,
                "holders": placement.holders(record),
                "copies_wanted": placement.copies_wanted,
                "declined": placement.catalog.copies(record).declined,
                "pushed_at": record.pushed_at,
                "expires_at": record.expires_at or None,
            }
            for record in placement.catalog.images(self._replicator.now())
        ]

    def _is_used(self, digest: Digest) -> bool:
        if digest in self._directory.sizes:
            return self._directory.is_used(digest)
        return self._replicator.exists(digest)

    def _check(self, name: Name) -> None:
        if len(str(name)) > NAME_CHARACTERS_MAX:
            raise InvalidReferenceError(f"the name of a pushed image may have at most {NAME_CHARACTERS_MAX} characters")
        catalog, now = self._replicator.catalog, self._replicator.now()
        if catalog.find(name, now) is None and len(catalog.images(now)) >= IMAGES_MAX:
            raise NoSpaceError(f"the cluster has {IMAGES_MAX} pushed images, which is the limit; remove some")

    async def _absorb(self, name: Name, index: Manifest) -> None:
        """Clients push the manifests of an index by digest first. From now on these stay and go with the index."""
        now = self._replicator.now()
        for part in index.parts:
            child = Name(name.repository, part.digest)
            record = self._replicator.catalog.find(child, now) if part.kind is Kind.MANIFEST else None
            if record is not None and record.subject is None:
                await self._replicator.record(Record(child, None, pushed_at=int(now)))


async def _once(data: bytes) -> AsyncGenerator[bytes]:
    yield data
