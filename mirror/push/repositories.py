"""Determines which manifests belong to a pushed repository.

A pushing client skips a manifest that HEAD finds, so HEAD must not find the manifests of another repository.

A *record* maps a name in a repository to a manifest, and the *catalog* has all records (`mirror.push.catalog`). A
repository has the manifests of its records, and all manifests *below* those: the *children* that an index lists, their
children, and so on. The manifest of a record is called a *root*. Each node derives all this from the catalog and the
manifests, so nothing more is gossiped.

A pull by digest finds two more kinds of images (`Repositories.can_pull`):

- A *replaced* image, whose tag has recently moved on. A pull of it may still be in progress.
- An image that 0.2.0 stored, whatever its repository. That release kept no record when an image was copied by digest.

Blobs belong to no repository. A client that finds a blob skips the upload, and the blob then stays as part of the image
that the client pushes. An index may likewise list a manifest of another repository.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

from mirror.core.content.source import FirstOf, Request, read_all
from mirror.core.errors import NotFoundError, SourceError
from mirror.core.oci import DOCKER_HUB, MANIFEST_BYTES_MAX, Digest, Kind, Repository
from mirror.push.catalog import Name, ReportKind
from mirror.push.manifests import InvalidManifestError, Manifest

if TYPE_CHECKING:
    from collections.abc import Collection

    from mirror.core.content.source import Source
    from mirror.push.catalog import Record
    from mirror.push.directory import Directory
    from mirror.push.reports import Reports

MANIFESTS_MAX: Final = 8192
"""The maximum number of manifests whose children this node caches. The manifest that was read longest ago is evicted
first.
"""


class Repositories:
    """The pushed repositories, as this node sees them. `holders` serves the objects of other nodes."""

    def __init__(self, reports: Reports, directory: Directory, holders: Source) -> None:
        self._reports = reports
        self._directory = directory
        self._copies = FirstOf([directory.reader, holders])
        self._children: FIFOCache[Digest, tuple[Digest, ...]] = FIFOCache(MANIFESTS_MAX)
        self._subjects: FIFOCache[Digest, Digest | None] = FIFOCache(MANIFESTS_MAX)  # has the same keys
        self._reading = asyncio.Lock()

    def records(self, repository: Repository) -> list[Record]:
        """The current records of a repository, without tombstones."""
        return [record for each in _spellings(repository) for record in self._reports.catalog.in_repository(each)]

    def tagged(self, name: Name) -> list[Record]:
        """The current record of a tag. There can be two, because a repository may be recorded under two names.

        For example, `docker.io/library/busybox` may also be recorded as `docker.io/busybox` (`_spellings`).
        """
        found = (self._reports.catalog.find(Name(each, name.reference)) for each in _spellings(name.repository))
        return [record for record in found if record]

    def recorded_as(self, name: Name) -> Name:
        """Return the name as the catalog spells it, which may lack `library/`.

        An unknown name is returned unchanged.
        """
        return next((record.name for record in self.tagged(name)), name)

    async def has(self, repository: Repository, digest: Digest, *, replaced_too: bool = False) -> bool:
        """Whether a manifest is in a repository. With `replaced_too`, recently replaced images count as well.

        Raises `SourceError` if an index that may list the manifest cannot be read.
        """
        records = sorted(self.records(repository), key=lambda each: -each.version)
        roots = [each.digest for each in records if each.digest is not None]
        roots += self._replaced(repository) if replaced_too else []
        return await self._is_below_any(repository, roots, digest)

    async def can_pull(self, repository: Repository, digest: Digest) -> bool:
        """Like `has`, but replaced images and those of 0.2.0 count too."""
        if await self.has(repository, digest, replaced_too=True):
            return True
        # `ReportKind.SHARED` marks the images that 0.2.0 stored.
        shared = (record.digest for mark, record in self._reports.catalog.marks() if mark is ReportKind.SHARED)
        return await self._is_below_any(repository, [each for each in shared if each], digest)

    async def manifests(self, repository: Repository) -> list[tuple[Record, Collection[Digest]]]:
        """Return the record of each current or replaced image of a repository, with the digests of its manifests.

        Raises `SourceError`.
        """
        by_root: dict[Digest | None, list[Digest]] = {}
        async with self._reading:  # many removals at once would each read every manifest
            while True:  # repeat, because more images may be pushed while this waits for manifests
                records = [*self.records(repository), *self._reports.catalog.replaced_in(repository)]
                if not (new := [each.digest for each in records if each.digest and each.digest not in by_root]):
                    return [(each, by_root[each.digest]) for each in records]
                for root in new:
                    by_root[root] = [root] if self._children.get(root) == () else await self.below(repository, root)

    async def referrers(self, repository: Repository, subject: Digest) -> list[Digest]:
        """Return the manifests that refer to `subject`, in order.

        A referrer has a record, or an index lists it beside its subject, as with the provenance of a build. A
        replaced index counts only if no current one lists a referrer, so that rebuilds do not pile up in the list.
        """
        records = self.records(repository)
        recorded = {each.digest for each in records if each.digest and each.subject == subject}
        listed = await self._listed_beside(repository, [each.digest for each in records if each.digest], subject)
        if not listed:
            listed = await self._listed_beside(repository, self._replaced(repository), subject)
        return sorted(recorded | listed)

    async def _listed_beside(self, repository: Repository, roots: list[Digest], subject: Digest) -> set[Digest]:
        """Return the referrers of `subject` that are below the same root as it."""
        found: set[Digest] = set()
        for root in dict.fromkeys(roots):
            with suppress(SourceError):  # an image whose holders are down must not hide the referrers of others
                manifests = await self.below(repository, root)
                if subject in manifests:
                    found.update(each for each in manifests if self._subjects.get(each) == subject)
        return found

    def knows(self, digest: Digest) -> bool:
        """Whether this node has read the manifest, and still remembers which manifests it lists."""
        return digest in self._children

    async def _is_below_any(self, repository: Repository, roots: list[Digest], digest: Digest) -> bool:
        """Whether `digest` is one of `roots`, or below one of them.

        A root that cannot be read is skipped. Its `SourceError` is raised only if `digest` is found nowhere else. Roots
        whose children are cached are searched first, because they usually need no read.
        """
        if digest in roots:
            return True
        failure: SourceError | None = None
        for root in sorted(dict.fromkeys(roots), key=lambda each: each not in self._children):
            try:
                if digest in await self.below(repository, root):
                    return True
            except SourceError as error:
                failure = error
        if failure is not None:
            raise failure
        return False

    async def below(self, repository: Repository, root: Digest) -> list[Digest]:
        """A manifest and all manifests that it lists, directly or not. Raises `SourceError`."""
        found = [root]
        seen = {root}
        for digest in found:  # the list grows by each manifest's children
            if digest not in self._children and self._reports.exists(digest, Kind.MANIFEST):
                # A manifest counts as childless if it was just removed, or if only an earlier release accepts it.
                with suppress(NotFoundError, InvalidManifestError):
                    await self.read(repository, digest)
            children = [each for each in self._children.get(digest, ()) if each not in seen]
            seen.update(children)
            found += children
        return found

    async def read(self, repository: Repository, digest: Digest) -> bytes:
        """Return a manifest from this node or a holder, and cache its children.

        Raises `SourceError` and `InvalidManifestError`.
        """
        content = await self._copies.open(Request(repository, Kind.MANIFEST, digest))
        data = await read_all(content.body, MANIFEST_BYTES_MAX)
        manifest = Manifest.parse(data)
        self._children[digest] = tuple({each.digest: None for each in manifest.parts if each.kind is Kind.MANIFEST})
        self._subjects[digest] = manifest.subject
        return data

    async def learn(self, repository: Repository, digest: Digest) -> None:
        """Read a manifest that a client pulls, so that its children are found without a search."""
        if digest not in self._children:
            with suppress(SourceError, InvalidManifestError):  # an earlier release may have accepted it
                await self.read(repository, digest)

    async def keep_blob(self, repository: Repository, digest: Digest) -> None:
        """Keep a blob so that a later manifest can list it, even if its image is removed meanwhile.

        If only other nodes have the blob, this sends a HEAD to one of them, which then keeps the blob
        (`mirror.push.source.ForPeers`). Raises `SourceError`.
        """
        if not self._reports.exists(digest):
            raise NotFoundError(f"{digest} was not pushed")
        await self._copies.resolve(Request(repository, Kind.BLOB, digest))
        self._directory.blobs.touch(digest)

    async def keep_image(self, repository: Repository, root: Digest) -> None:
        """Call `keep_blob` for a manifest and for the pushed objects that it lists. Raises what `read` raises."""
        objects = {root}
        for digest in await self.below(repository, root):
            if self._reports.exists(digest, Kind.MANIFEST):
                manifest = Manifest.parse(await self.read(repository, digest))
                objects.update(each.digest for each in manifest.parts if self._reports.exists(each.digest))
        for digest in sorted(objects):
            await self.keep_blob(repository, digest)

    def _replaced(self, repository: Repository) -> list[Digest]:
        return [each.digest for each in self._reports.catalog.replaced_in(repository) if each.digest]


def _spellings(repository: Repository) -> list[Repository]:
    """Return the names that a repository may be recorded under. 0.2 recorded `docker.io/busybox` without `library/`."""
    short = repository.name.removeprefix("library/")
    is_official = repository.registry == DOCKER_HUB and short != repository.name and "/" not in short
    return [repository, Repository(DOCKER_HUB, short)] if is_official else [repository]
