"""Reads and writes image archives, for `skvaller load` and `skvaller save`.

It reads an OCI image layout, as a directory or a tar file (Docker 25 and later, podman, buildx, `ctr export`), and the
older format of `docker save`. A tar file may be compressed with gzip, zstd, xz or bzip2. The manifest comes last in
most archives, so one that is compressed or piped is first copied to a temporary file without a name. Nothing is ever
extracted: paths in an archive are only looked up in its table of contents.

Source: OCI image-spec 1.1, image-layout.md; Docker image specification 1.3, "Combined Image JSON + Filesystem
Changeset Format".
"""

from __future__ import annotations

import bz2
import gzip
import hashlib
import io
import json
import lzma
import posixpath
import shutil
import sys
import tarfile
import tempfile
import zlib
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, cast

from mirror.error_words import in_words
from mirror.oci import MANIFEST_BYTES_MAX, OCI_INDEX, OCI_MANIFEST, Digest, Kind, check_json_size
from mirror.push.manifests import OBJECTS_MAX, Manifest

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

COPY_BYTES: Final = 1024 * 1024
NESTING_MAX: Final = 8
"""How many indexes may be inside each other."""
_NAME: Final = "io.containerd.image.name"
_REFERENCE: Final = "org.opencontainers.image.ref.name"
_GZIP, _ZSTD = b"\x1f\x8b", b"\x28\xb5\x2f\xfd"
_DECOMPRESSORS: Final[dict[bytes, Callable[[IO[bytes]], Any]]] = {
    _GZIP: gzip.open,
    _ZSTD: zstd.open,
    b"\xfd7zXZ\0": lzma.open,
    b"BZh": bz2.open,
}
_LAYER: Final = "application/vnd.oci.image.layer.v1.tar"
_CUT: Final = "the archive is cut off; copy or save it again"


class ArchiveError(Exception):
    """The file is not a usable image archive; the message names the cause."""


@dataclass(frozen=True, slots=True)
class Blob:
    """A layer or a config, and how to read it."""

    digest: Digest
    size: int
    open: Callable[[], IO[bytes]]


@dataclass(slots=True)
class Image:
    """One image of an archive. `manifests` are in the order in which to push them, so the root is last.

    `names` are as the archive has them, and may be bare tags. `missing` are platforms that were left out of its index.
    """

    names: list[str]
    manifests: dict[Digest, bytes] = field(default_factory=dict)
    blobs: dict[Digest, Blob] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)
    listed: int = 0
    """How many entries its indexes have. A repeated index counts each time, because it is read each time."""

    @property
    def root(self) -> Digest:
        """The digest of the image."""
        return next(reversed(self.manifests))


@contextmanager
def read_archive(source: Path | IO[bytes]) -> Iterator[list[Image]]:
    """The images in a directory, a file or a stream, readable inside the context. Raises `ArchiveError`, `OSError`."""
    with ExitStack() as stack:
        files: _Files
        if not isinstance(source, Path):
            files = _Tar(stack, source)
        else:
            files = _Directory(source) if source.is_dir() else _Tar(stack, stack.enter_context(source.open("rb")))
        yield _images(files)


class ArchiveWriter:
    """Writes an OCI image layout as a tar stream, with the `manifest.json` that older Docker versions need."""

    def __init__(self, output: IO[bytes]) -> None:
        self._output = output
        self._written: set[Digest] = set()
        self._index: list[dict[str, Any]] = []
        self._for_docker: list[dict[str, Any]] = []

    def __contains__(self, digest: Digest) -> bool:
        return digest in self._written

    def add_blob(self, digest: Digest, size: int, content: IO[bytes]) -> None:
        """Copy an object. Raises `ArchiveError` if its bytes do not have this size and digest."""
        self._output.write(_header(_path(digest), size))
        hasher, left = digest.hasher(), size
        while left and (chunk := content.read(min(left, COPY_BYTES))):
            hasher.update(chunk)
            self._output.write(chunk)
            left -= len(chunk)
        if left or hasher.hexdigest() != digest.hex:
            raise ArchiveError(f"{digest} arrived {'incomplete' if left else 'with wrong bytes'}; try again")
        self._output.write(bytes(-size % tarfile.BLOCKSIZE))
        self._written.add(digest)

    def add_image(self, name: str, descriptor: dict[str, Any], runnable: Manifest | None) -> None:
        """Name an image. `runnable` is its manifest for Docker versions that do not read an index."""
        tag = {} if "@" in name else {_REFERENCE: name.rpartition(":")[2]}
        self._index.append(descriptor | {"annotations": {_NAME: name, **tag}})
        if runnable is not None:
            config, *layers = (_path(part.digest) for part in runnable.parts)
            self._for_docker.append({"Config": config, "RepoTags": [name] if tag else [], "Layers": layers})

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


class _Directory:
    """An image layout on disk. Only `index.json` and paths that are made from digests are opened."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def size(self, name: str) -> int | None:
        file = self._path / name
        return file.stat().st_size if name != "manifest.json" and file.is_file() else None

    def open(self, name: str) -> IO[bytes]:
        return (self._path / name).open("rb")


class _Tar:
    """The regular files of a tar archive, and links to them."""

    def __init__(self, stack: ExitStack, stream: IO[bytes]) -> None:
        file = _plain_file(stack, stream)
        head, length = file.read(tarfile.BLOCKSIZE), file.seek(0, io.SEEK_END)
        file.seek(0)
        if head[257:262] != b"ustar":
            raise ArchiveError(_what_else(head))
        try:
            self._tar = stack.enter_context(tarfile.TarFile(fileobj=file))
            members = self._tar.getmembers()
        except (tarfile.TarError, ValueError, OverflowError) as error:
            is_cut = "unexpected end" in str(error) or length < tarfile.BLOCKSIZE
            raise ArchiveError(_CUT if is_cut else f"the tar archive is damaged: {error}") from error
        file.seek(self._tar.offset)
        self.is_cut = file.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE)
        self._members = {posixpath.normpath(member.name): member for member in members}

    def size(self, name: str) -> int | None:
        member = self._find(name)
        return None if member is None else member.size

    def open(self, name: str) -> IO[bytes]:
        member = self._find(name)
        file = self._tar.extractfile(member) if member else None
        assert file is not None, "size is asked first"
        return file

    def _find(self, name: str) -> tarfile.TarInfo | None:
        for _ in range(NESTING_MAX):
            member = self._members.get(posixpath.normpath(name))
            if member is None or not (member.issym() or member.islnk()):
                return member if member is not None and member.isreg() else None
            name = posixpath.join(posixpath.dirname(name) if member.issym() else "", member.linkname)
        return None


_Files = _Directory | _Tar


def _plain_file(stack: ExitStack, stream: IO[bytes]) -> IO[bytes]:
    """The uncompressed bytes of a stream, in a file that can be read in any order."""
    file = stream
    if not stream.seekable() or stream.tell():
        file = _temporary_copy(stack, stream)
    head = file.read(6)
    file.seek(0)
    for magic, decompress in _DECOMPRESSORS.items():
        if head.startswith(magic):
            try:
                return _temporary_copy(stack, stack.enter_context(decompress(file)))
            except EOFError as error:
                raise ArchiveError(_CUT) from error
            except (OSError, zlib.error, lzma.LZMAError, zstd.ZstdError) as error:
                raise ArchiveError(f"the archive cannot be decompressed: {error}") from error
    return file


def _temporary_copy(stack: ExitStack, stream: IO[bytes]) -> IO[bytes]:
    try:
        with ExitStack() as unfinished:
            copy = unfinished.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(stream, copy, COPY_BYTES)
            copy.seek(0)
            stack.push(unfinished.pop_all())
    except OSError as error:
        if error.errno is None:  # from a decompressor
            raise
        place = tempfile.gettempdir()
        raise ArchiveError(f"cannot copy the archive to {place}: {in_words(error)}; set TMPDIR") from error
    return copy


def _what_else(head: bytes) -> str:
    if not head:
        return "the input is empty; with `kubectl exec`, add -i"
    if head.startswith((b"\xff\xfe", b"\xef\xbb\xbf")):
        return "the archive was saved as text, as PowerShell's > does; use `docker save --output FILE`"
    kind = "a zip file" if head.startswith(b"PK\3\4") else "not a tar file"
    return f"this is {kind}; expected the output of `docker save` or an OCI archive"


def _images(files: _Files) -> list[Image]:
    try:
        if files.size("index.json") is not None:
            images = _from_layout(files)
        elif files.size("manifest.json") is not None:
            images = [_from_docker(files, entry) for entry in json.loads(_read(files, "manifest.json"))]
        else:
            raise ArchiveError(
                "there is no index.json or manifest.json, so this is not an image archive "
                "(use `docker save`, not `docker export`)"
            )
    except (
        ArchiveError,
        ValueError,
        LookupError,
        TypeError,
        AttributeError,
        RecursionError,
        tarfile.TarError,
    ) as error:
        if isinstance(files, _Tar) and files.is_cut:
            raise ArchiveError(_CUT) from error
        if isinstance(error, ArchiveError):
            raise
        raise ArchiveError(f"the archive's list of images is invalid: {error}") from error
    if not images:
        raise ArchiveError("the archive has no images")
    return images


def _from_layout(files: _Files) -> list[Image]:
    images: dict[Digest, Image] = {}
    for entry in json.loads(_read(files, "index.json"))["manifests"] or ():
        annotations, digest = entry.get("annotations") or {}, Digest.parse(entry["digest"])
        if "io.containerd.manifest.subject" in annotations and _NAME not in annotations:
            continue  # an attestation that Docker lists beside its image
        if digest not in images:
            images[digest] = Image([])
            _add_manifest(files, images[digest], digest, NESTING_MAX)
        if name := annotations.get(_NAME) or annotations.get(_REFERENCE):
            images[digest].names.append(str(name))
    return list(images.values())


class _MissingError(ArchiveError):
    """An object is not in the archive."""


def _add_manifest(files: _Files, image: Image, digest: Digest, depth: int) -> tuple[Digest, int]:
    """Add a manifest with all that it lists. Returns its digest and size, which change if platforms are missing."""
    data = _read(files, _path(digest))
    if not digest.matches(data) or not depth:
        raise ArchiveError(f"the manifest {digest} is damaged" if depth else "the indexes are nested too deeply")
    manifest = Manifest.parse(data)
    blobs = [
        _blob(files, _path(part.digest), part.digest, part.size)
        for part in manifest.parts
        if part.kind is Kind.BLOB and not (part.foreign and files.size(_path(part.digest)) is None)
    ]
    image.blobs |= {blob.digest: blob for blob in blobs}
    if listed := manifest.document.get("manifests"):
        present = _present(files, image, listed, depth)
        if present != listed:
            data = json.dumps(manifest.document | {"manifests": present}, separators=(",", ":")).encode()
            digest = Digest.of(data)
    image.manifests[digest] = data
    return digest, len(data)


def _present(files: _Files, image: Image, entries: list[dict[str, Any]], depth: int) -> list[dict[str, Any]]:
    """The entries of an index whose images are complete."""
    present: list[dict[str, Any]] = []
    lack = None
    image.listed += len(entries)
    if image.listed > OBJECTS_MAX:
        raise ArchiveError(f"the image lists more than {OBJECTS_MAX} manifests")
    for entry in entries:
        platform = entry.get("platform") or {}
        try:
            digest, size = _add_manifest(files, image, Digest.parse(entry["digest"]), depth - 1)
            present.append(entry | {"digest": str(digest), "size": size})
        except _MissingError as error:
            lack = error
            image.missing.append("/".join(str(platform[key]) for key in ("os", "architecture") if key in platform))
    if lack and all((each.get("platform") or {}).get("os") == "unknown" for each in present):  # only attestations
        raise _MissingError(f"the archive has no platform's image completely: {lack}")
    return present


def _from_docker(files: _Files, entry: dict[str, Any]) -> Image:
    """Docker's older format has no manifests, so one is made."""
    image = Image([str(name) for name in entry.get("RepoTags") or ()])

    def describe(path: str, media_type: str) -> dict[str, Any]:
        size = _size(files, path)
        with files.open(path) as file:
            head = file.read(4)
            file.seek(0)
            digest = Digest("sha256", hashlib.file_digest(cast("io.BufferedReader", file), "sha256").hexdigest())
        image.blobs[digest] = _blob(files, path, digest, size)
        compression = "+gzip" if head.startswith(_GZIP) else "+zstd" if head == _ZSTD else ""
        return {"mediaType": media_type + compression, "digest": str(digest), "size": size}

    config = describe(entry["Config"], "application/vnd.oci.image.config.v1+json")
    layers = [describe(path, _LAYER) for path in entry["Layers"] or ()]
    # This format has no checksums but those of the uncompressed layers in the config.
    for layer, expected in zip(
        layers, json.loads(_read(files, entry["Config"]))["rootfs"]["diff_ids"] or (), strict=True
    ):
        if layer["mediaType"] == _LAYER and layer["digest"] != expected:
            raise ArchiveError(f"the layer {expected} is damaged; save the image again")
    document = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": layers}
    data = json.dumps(document, separators=(",", ":")).encode()
    image.manifests[Digest.of(data)] = data
    return image


def _blob(files: _Files, path: str, digest: Digest, size: int) -> Blob:
    if (actual := _size(files, path)) != size:
        raise ArchiveError(f"{digest} has {actual} bytes in the archive, not {size}")
    return Blob(digest, size, partial(files.open, path))


def _size(files: _Files, path: str) -> int:
    size = files.size(path)
    if size is None:
        raise _MissingError(f"{path} is missing from the archive")
    return size


def _read(files: _Files, path: str) -> bytes:
    if _size(files, path) > MANIFEST_BYTES_MAX:
        raise ArchiveError(f"{path} has more than {MANIFEST_BYTES_MAX} bytes")
    with files.open(path) as file:
        return check_json_size(file.read())


def _path(digest: Digest) -> str:
    return f"blobs/{digest.algorithm}/{digest.hex}"


def _header(path: str, size: int) -> bytes:
    member = tarfile.TarInfo(path)
    member.size = size
    return member.tobuf()
