"""Writes an OCI image layout as a tar stream, with the `manifest.json` that Docker's classic store and podman read."""

import json
import tarfile
from typing import IO, TYPE_CHECKING, Any

from mirror.core.oci import OCI_INDEX, Digest
from mirror.push.archives.images import NAME, REFERENCE, SUBJECT, blob_path
from mirror.push.archives.limits import COPY_BYTES, ArchiveError

if TYPE_CHECKING:
    from mirror.push.manifests import Manifest


class ArchiveWriter:
    """Writes one archive. Add the objects first, then add the images and referrers, then call `finish`."""

    def __init__(self, output: IO[bytes]) -> None:
        self._output = output
        self._written: set[Digest] = set()
        self._index: list[dict[str, Any]] = []
        self._for_docker: list[dict[str, Any]] = []

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._written

    def add_blob(self, digest: Digest, size: int, content: IO[bytes]) -> None:
        """Copy an object. Raises `ArchiveError` if its bytes do not have this size and digest."""
        self._output.write(_header(blob_path(digest), size))
        hasher = digest.hasher()
        left = size
        while left and (chunk := content.read(min(left, COPY_BYTES))):
            hasher.update(chunk)
            self._output.write(chunk)
            left -= len(chunk)
        if left or hasher.hexdigest() != digest.hex:
            raise ArchiveError(f"{digest} arrived {'incomplete' if left else 'with wrong bytes'}; try again")
        self._output.write(bytes(-size % tarfile.BLOCKSIZE))
        self._written.add(digest)

    def add_image(self, name: str, descriptor: dict[str, Any], runnable: Manifest | None) -> None:
        """List an image under `name`.

        `runnable` is the single-platform manifest to list in `manifest.json`, for Docker versions that do not read an
        index.
        """
        tag = {} if "@" in name else {REFERENCE: name.rpartition(":")[2]}
        self._index.append(descriptor | {"annotations": {NAME: name, **tag}})
        if runnable is not None:
            config, *layers = (blob_path(part.digest) for part in runnable.parts)
            self._for_docker.append({"Config": config, "RepoTags": [name] if tag else [], "Layers": layers})

    def add_referrer(self, descriptor: dict[str, Any], subject: Digest, tag: str | None) -> None:
        """List a signature or the like. It gets no image name, so that no runtime tries to unpack it."""
        entry = descriptor | {"annotations": {SUBJECT: str(subject)} | ({REFERENCE: tag} if tag else {})}
        if entry not in self._index:
            self._index.append(entry)

    def finish(self) -> None:
        """Write the tables of contents and the end of the archive."""
        documents = {
            "oci-layout": {"imageLayoutVersion": "1.0.0"},
            "index.json": {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": self._index},
            "manifest.json": self._for_docker,
        }
        for path, document in documents.items():
            data = json.dumps(document).encode()
            self._output.write(_header(path, len(data)) + data + bytes(-len(data) % tarfile.BLOCKSIZE))
        self._output.write(bytes(2 * tarfile.BLOCKSIZE))


def _header(path: str, size: int) -> bytes:
    member = tarfile.TarInfo(path)
    member.size = size
    return member.tobuf()
