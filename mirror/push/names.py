"""What pushing and removing a name mean, apart from HTTP."""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.errors import NotFoundError, SourceError
from mirror.oci import DOCKER_HUB, Digest, InvalidReferenceError, Kind, Repository
from mirror.push.catalog import IMAGES_MAX, NAME_CHARACTERS_MAX, Name, Record
from mirror.push.directory import NoSpaceError
from mirror.push.manifests import InvalidManifestError, Manifest
from mirror.push.repositories import Repositories

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable

    from mirror.push.directory import Directory
    from mirror.push.replicator import Replicator

REGISTRY: Final = "skvaller.internal"
RENEWAL_SHARE: Final = 0.01
"""How much of its lifetime must have passed before a skipped push renews an image. Clients send several HEADs."""
SKIP_S_MAX: Final = 20.0
"""How long a HEAD waits for a renewal. Then the client has to send the manifest, for which it waits longer."""

_ATTACHED: Final = re.compile(r"(sha256)-([0-9a-f]{64})(?:\.(?:sig|att|sbom))?")
"""The tags under which cosign, and clients without the referrers API, attach something to a digest."""

log = logging.getLogger(__name__)


class InUseError(Exception):
    """The object belongs to a pushed image, and goes only with that image. Nothing was changed."""


class Names:
    """Pushes expire after `expiry_s`, or never if that is 0. `protects` says whether any registry is protected.

    Without `repositories`, only the manifests on this node can be read.
    """

    def __init__(
        self,
        replicator: Replicator,
        directory: Directory,
        expiry_s: int,
        protects: Callable[[], bool],
        repositories: Repositories | None = None,
    ) -> None:
        self._repositories = repositories or Repositories(replicator, directory, directory)
        self._replicator = replicator
        self._directory = directory
        self._expiry_s = expiry_s
        self._protects = protects

    async def push(
        self,
        name: Name,
        data: bytes,
        is_abandoned: Callable[[], Awaitable[bool]] | None = None,
        *,
        partial: bool = False,
        renews: Record | None = None,
        replaces: str | None = None,
    ) -> tuple[Record, list[str]]:
        """Make a name mean a manifest, unless the client has left by then. Returns its record and its holders.

        A `partial` index may list manifests that were not pushed. A push that `renews` a record never replaces another.
        `replaces` is as for `Replicator.commit`. Raises `InvalidManifestError`, `InvalidReferenceError`, `MovedError`,
        and `SourceError`: `NotFoundError` if the manifest lists something that was not pushed.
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
            # Nothing proves that the client may have an object that it lists and does not push.
            is_strict = self._protects()
            try:
                sizes = await self._replicator.gather(
                    name.repository, digest, pin, foreign_too=is_strict, partial=partial and not is_strict
                )
            except (NotFoundError, InvalidManifestError):
                self._directory.release(digest)
                raise
            now = int(self._replicator.now())
            expires_at = now + self._expiry_s if self._expiry_s else 0
            record = Record(name, digest, sum(sizes.values()), manifest.subject, now, expires_at)
            if renews is not None and record.size < renews.size:
                raise NotFoundError(f"no node that is up has all of {name}")
            holders = await self._replicator.commit(record, sizes, is_abandoned, renews, replaces)
        await self._absorb(name, manifest)
        return record, holders

    async def skip_push(self, name: Name) -> bool:
        """Whether a client that pushes may skip this manifest. If so, it is kept as if it had been pushed again."""
        await self._replicator.joined.wait()
        repository, reference = name.repository, name.reference
        try:
            async with asyncio.timeout(SKIP_S_MAX):
                if isinstance(reference, Digest):
                    is_pushed = self._replicator.exists(reference, Kind.MANIFEST)
                    if not (is_pushed and await self._repositories.has(repository, reference)):
                        return False
                    await self._repositories.keep_image(repository, reference)  # an index may be about to list it
                records = self._records_of(name)
                for record in [each for each in records if each.name.reference == reference] or records:
                    await self._renew(record)
        except (SourceError, InvalidManifestError, TimeoutError) as error:
            log.info("%s has to be pushed again: %r", name, error)
            return False
        return True

    def is_listed(self, name: Name) -> bool:
        """Whether a record has this tag or digest."""
        return bool(self._records_of(name))

    async def remove(self, name: Name) -> bool:
        """Remove a tag, or a digest with all its tags, and the referrers of what has left the repository.

        Returns False if the name is unknown. Raises `SourceError` and `InUseError`.
        """
        await self._replicator.joined.wait()
        repository, digest = name.repository, name.reference if isinstance(name.reference, Digest) else None
        records = self._records_of(name)
        if digest and not records and await self._repositories.has(repository, digest):
            raise InUseError(f"{name} is part of another image; remove that image")
        if self._repositories.was_replaced(name) and name not in {each.name for each in records}:
            records.append(Record(name, digest))
        is_known = bool(records) or name in self._replicator.catalog.winners
        while records:  # a subject goes before its referrers, so that a failure never leaves an image unsigned
            manifests = {each for record in records for each in await self._manifests_of(record)}
            for record in records:
                is_named = record.name.reference == name.reference  # other names may mean a new image by now
                await self._replicator.remove(record.name, only=None if is_named else record.digest)
            records = await self._orphans(repository, manifests)
        if digest:
            self._directory.release(digest)
        return is_known

    async def keep_blob(self, repository: Repository, digest: Digest) -> bool:
        """Whether a blob was pushed before, so that a manifest may list it. Blobs of registries never count."""
        with suppress(SourceError):
            await self._repositories.keep_blob(repository, digest)
            return True
        return False

    def remove_blob(self, digest: Digest) -> bool:
        """Delete an uploaded blob that no image lists. Returns False if it is unknown. Raises `InUseError`."""
        existed = self._replicator.exists(digest)
        if self._is_used(digest):
            raise InUseError(f"{digest} is part of an image; remove that image")
        self._directory.release(digest)
        return existed

    def _records_of(self, name: Name) -> list[Record]:
        """The record of a tag, or all records of a digest."""
        records = self._repositories.records(name.repository)
        return [each for each in records if name.reference in {each.name.reference, each.digest}]

    async def _manifests_of(self, record: Record) -> list[Digest]:
        assert record.digest is not None
        try:
            return await self._repositories.below(record.name.repository, record.digest)
        except SourceError:  # an image can be removed while its holders are down
            return [record.digest]

    async def _orphans(self, repository: Repository, manifests: set[Digest]) -> list[Record]:
        """The records that refer to one of these manifests, if the repository no longer has it."""
        orphans = []
        for record in self._repositories.records(repository):
            tag = _ATTACHED.fullmatch(str(record.name.reference))
            subject = Digest(tag[1], tag[2]) if tag else record.subject
            if subject is not None and subject in manifests:
                with suppress(SourceError):
                    if not await self._repositories.has(repository, subject):
                        orphans.append(record)
        return orphans

    async def _renew(self, record: Record) -> None:
        """Restart the expiry of a record. Raises what `push` raises."""
        assert record.digest is not None
        if record.expires_at and self._replicator.now() - record.pushed_at > RENEWAL_SHARE * self._expiry_s:
            data = await self._repositories.read(record.name.repository, record.digest)
            await self.push(record.name, data, partial=True, renews=record)

    def _is_used(self, digest: Digest) -> bool:
        if digest in self._directory.sizes:
            return self._directory.is_used(digest)
        return self._replicator.exists(digest)

    def _check(self, name: Name) -> None:
        if len(str(name)) > NAME_CHARACTERS_MAX:
            raise InvalidReferenceError(f"the name of a pushed image may have at most {NAME_CHARACTERS_MAX} characters")
        catalog = self._replicator.catalog
        if catalog.find(name) is None and len(catalog.images()) >= IMAGES_MAX:
            raise NoSpaceError(f"the cluster has {IMAGES_MAX} pushed images, which is the limit; remove some")

    async def _absorb(self, name: Name, index: Manifest) -> None:
        """Clients push the manifests of an index by digest first. From now on these stay and go with the index."""
        now = self._replicator.now()
        for part in index.parts:
            child = Name(name.repository, part.digest)
            record = self._replicator.catalog.find(child) if part.kind is Kind.MANIFEST else None
            if record is not None and record.subject is None:
                await self._replicator.record(Record(child, None, pushed_at=int(now)))


def with_library(repository: Repository) -> Repository:
    """`docker.io/busybox` is `docker.io/library/busybox`, as for every runtime."""
    is_official = repository.registry == DOCKER_HUB and "/" not in repository.name
    return Repository(DOCKER_HUB, f"library/{repository.name}") if is_official else repository


async def _once(data: bytes) -> AsyncGenerator[bytes]:
    yield data
