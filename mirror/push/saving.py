"""Copies pushed images into an archive, with all their platforms and referrers."""

import io
from typing import TYPE_CHECKING, Any

from mirror.core.content.image_objects import walk_all_images
from mirror.core.content.platforms import best_first, platform_of
from mirror.core.oci import Digest, Kind, Tag, parse_image_name
from mirror.push.manifests import Manifest
from mirror.push.variants import subject_of_tag

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from mirror.core.oci import Repository
    from mirror.push.archives import ArchiveWriter
    from mirror.push.catalog import Name
    from mirror.push.client import RegistryClient
    from mirror.push.manifests import Part


def save_image(
    client: RegistryClient, name: Name, archive: ArchiveWriter, listed: Iterable[Mapping[str, Any]]
) -> list[str]:
    """Write an image and its referrers to the archive.

    `listed` is the local API's list of pushed images, in which the referrers are looked up.

    Returns the platforms that the image's index lists but the cluster lacks. Raises `RegistryError` and `ArchiveError`.
    """
    copier = _Copier(client, name.repository, archive)
    root = client.resolve(name)
    runnable = copier.copy(root)
    archive.add_image(str(name), copier.descriptors[root], runnable)
    # A referrer can be the subject of another, such as the signature of an SBOM. So repeat until a round finds no
    # referrer whose subject has been written.
    waiting = [(each, subject) for each in listed if (subject := subject_of(each))]
    while found := [(each, subject) for each, subject in waiting if subject in copier.descriptors]:
        waiting = [pair for pair in waiting if pair not in found]
        for each, subject in found:
            repository, reference = parse_image_name(each["name"])
            if repository == name.repository:
                copier.copy(digest := Digest.parse(each["digest"]))
                tag = str(reference) if isinstance(reference, Tag) and subject_of_tag(str(reference)) else None
                archive.add_referrer(copier.descriptors[digest], subject, tag)
    return copier.missing


def without_attached(
    names: Iterable[Name], referrers: Iterable[Mapping[str, Any]], archive: ArchiveWriter
) -> Iterator[Name]:
    """Yield the names to save, referrers last. The caller must save each name before it requests the next.

    `referrers` are the referrers in the local API's list of pushed images. A referrer is skipped if it was already
    written together with its subject, unless it has a tag that the user chose. A tag such as sha256-HEX.sig is derived
    from the subject, and does not count as chosen.
    """
    digests = {each["name"]: Digest.parse(each["digest"]) for each in referrers}
    for name in sorted(names, key=lambda name: str(name) in digests):
        has_own_tag = isinstance(name.reference, Tag) and not subject_of_tag(str(name.reference))
        if has_own_tag or str(name) not in digests or digests[str(name)] not in archive:
            yield name


def subject_of(image: Mapping[str, Any]) -> Digest | None:
    """The manifest that an image of the local API refers to, if it is a signature or the like."""
    subject = image.get("subject")
    return Digest.parse(subject) if subject else subject_of_tag(image["name"].rpartition(":")[2])


class _Copier:
    """Copies manifests of one repository into the archive, with their blobs. Each is written only once.

    `descriptors` describes the manifests that were copied. `missing` has the platforms of those that an index lists
    but the cluster lacks.
    """

    def __init__(self, client: RegistryClient, repository: Repository, archive: ArchiveWriter) -> None:
        self._client = client
        self._repository = repository
        self._archive = archive
        self._manifests: dict[Digest, Manifest] = {}
        self.descriptors: dict[Digest, dict[str, Any]] = {}
        self.missing: list[str] = []

    def copy(self, root: Digest) -> Manifest | None:
        """Write a manifest and all that it lists.

        Returns the image manifest for this machine's platform, or else the first one, or None if there is none.
        """
        self._write(root)
        present = []
        for entry, manifest in walk_all_images(self._write_if_present, root):
            if manifest is None:
                self.missing.append(platform_of(entry.descriptor.get("platform")))
            elif manifest.parts:
                present.append(entry)
        return next((self._manifests[each.digest] for each in best_first(present) or present), None)

    def _write_if_present(self, digest: Digest) -> Manifest | None:
        if digest in self._manifests or self._client.has(self._repository, Kind.MANIFEST, digest):
            return self._write(digest)
        return None

    def _write(self, digest: Digest) -> Manifest:
        """Write a manifest and its blobs."""
        if digest not in self._manifests:
            data = self._client.read(self._repository, Kind.MANIFEST, digest)
            self._manifests[digest] = manifest = Manifest.parse(data)
            self.descriptors[digest] = {"mediaType": manifest.media_type, "digest": str(digest), "size": len(data)}
            if digest not in self._archive:
                self._archive.add_blob(digest, len(data), io.BytesIO(data))
            for part in manifest.parts:
                if part.kind is Kind.BLOB and part.digest not in self._archive:
                    self._write_blob(part)
        return self._manifests[digest]

    def _write_blob(self, part: Part) -> None:
        object_id = self._repository, Kind.BLOB, part.digest
        # A foreign layer has URLs of its own, and is usually not pushed.
        if not part.foreign or self._client.has(*object_id):
            with self._client.open(*object_id) as response:
                self._archive.add_blob(part.digest, part.size, response)
