"""Finds the images in an archive, with their names, manifests, blobs and referrers. Start at `read_archive`.

An archive has one of two formats:

- An OCI image layout, as a directory or a tar file, lists its images in `index.json`. Docker 25 and later, podman,
  buildx, `ctr export`, oras and `cosign save` write it. The images normally keep their digests. Their manifests are
  verified here, and their blobs by the agent that receives them.
- The older format of `docker save` lists its images in `manifest.json`. crane, ko, kaniko, Jib and Bazel write it too.
  It has no OCI manifests, so this module hashes the layers and builds a manifest for each image.

An archive may come from anywhere, so `mirror.push.archives.limits` bounds the work that it can cause.
"""

import hashlib
import json
import posixpath
import re
import tarfile
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

from mirror.core.content.image_objects import NESTING_MAX
from mirror.core.content.platforms import platform_of
from mirror.core.oci import MANIFEST_BYTES_MAX, OCI_MANIFEST, Digest, Kind, check_json_size
from mirror.core.paths import is_dir, is_file
from mirror.push.archives import limits
from mirror.push.archives.compression import MAGIC_BYTES, compression_of, decompressed
from mirror.push.archives.limits import ArchiveError, Budget, LimitError
from mirror.push.archives.tar import Tar
from mirror.push.manifests import OBJECTS_MAX, Manifest
from mirror.push.variants import OCI_CONFIG, Variant, subject_of_tag, variants

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mirror.core.disk import DiskGuard

NAME: Final = "io.containerd.image.name"
"""The annotation in `index.json` with an image's full name."""
REFERENCE: Final = "org.opencontainers.image.ref.name"
"""The annotation with an image's tag. Some tools put the full name there."""
SUBJECT: Final = "io.containerd.manifest.subject"
"""The annotation with the digest of a referrer's subject."""
_COSIGN_KINDS: Final = {"dev.cosignproject.cosign/sigs": "sig", "dev.cosignproject.cosign/atts": "att"}
"""Maps the `kind` annotation of `cosign save` to the suffix of the tag under which cosign looks for the entry."""
_LAYER: Final = "application/vnd.oci.image.layer.v1.tar"
_REFERENCE_AT_END: Final = re.compile(r"(:[^:/@]*)?(@[^@]*)?$")
_IMAGE_ID: Final = re.compile(r"(?:sha256:)?([0-9a-f]{64})(?:\.json)?")


@dataclass(frozen=True, slots=True)
class Blob:
    """A layer or a config, and how to read it.

    `release(n)` frees the disk space that the blob's first n bytes take in the archive's temporary copy. `release` is
    None if the archive is read without such a copy.
    """

    digest: Digest
    size: int
    open: Callable[[], IO[bytes]]
    release: Callable[[int], None] | None = None


@dataclass(slots=True, eq=False)
class Image:
    """One image or artifact of an archive.

    Its *root* is the manifest or index whose digest identifies it. `variants` describes its manifest for each platform.
    `subject` is the manifest that it refers to, if it is a referrer.
    """

    names: list[str] = field(default_factory=list)
    """The image's names, exactly as the archive has them."""
    tags: list[str] = field(default_factory=list)
    """The tags that the archive lists for the image without naming a repository."""
    manifests: dict[Digest, bytes] = field(default_factory=dict)
    """The manifests whose content is complete, in the order in which to push them. The root is last."""
    blobs: dict[Digest, Blob] = field(default_factory=dict)
    variants: list[Variant] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    """The platforms that the image's index lists but the archive lacks."""
    subject: Digest | None = None
    referrers: list[Image] = field(default_factory=list)
    """Signatures, SBOMs and the like. Each refers to the image, to one of its platforms or to another referrer."""
    has_own_digest: bool = True
    """False if the archive has no usable manifest for the image, so that this module has built one with a new
    digest.
    """

    @property
    def root(self) -> Digest:
        """The digest of the image."""
        return next(reversed(self.manifests))


@contextmanager
def read_archive(
    source: Path | IO[bytes],
    *,
    wanted: Callable[[str], bool] | None = None,
    bytes_max: int = limits.UNPACKED_BYTES_MAX,
    guard: DiskGuard,
) -> Iterator[list[Image]]:
    """Yield the images in a directory, a file or a stream. Their blobs can be read until the context ends.

    - `wanted` selects images by name, or in an OCI layout also by tag or digest. An image that is not selected may be
      incomplete without an error.
    - `bytes_max` limits the temporary copy that a piped or compressed archive needs.
    - `guard` keeps that copy from filling the disk.

    Raises `ArchiveError` and `OSError`.
    """
    with ExitStack() as stack:
        files: _Directory | Tar
        if isinstance(source, Path) and is_dir(source):
            files = _Directory(source)
        else:
            stream = stack.enter_context(source.open("rb")) if isinstance(source, Path) else source
            files = Tar(stack, stream, bytes_max, guard)
        try:
            images = _Reader(files, wanted).images()
        except (
            ArchiveError,
            ValueError,
            LookupError,
            TypeError,
            AttributeError,
            RecursionError,
            tarfile.TarError,
        ) as error:
            if files.is_cut:
                raise ArchiveError(limits.CUT) from error
            if isinstance(error, ArchiveError):
                raise
            raise ArchiveError(f"the archive's list of images is invalid: {error}") from error
        yield images


def blob_path(digest: Digest) -> str:
    """Return the path of an object inside an OCI layout."""
    return f"blobs/{digest.algorithm}/{digest.hex}"


class _Directory:
    """An image layout on disk. Only `index.json` and paths that are made from digests are opened."""

    is_cut = False

    def __init__(self, path: Path) -> None:
        self._path = path

    def size(self, name: str) -> int | None:
        file = self._path / name
        # Docker's manifest.json counts as missing, because the paths in it could lead out of the directory.
        return file.stat().st_size if name != "manifest.json" and is_file(file) else None

    def open(self, name: str) -> IO[bytes]:
        return (self._path / name).open("rb")


class _MissingError(ArchiveError):
    """An object is not in the archive."""


class _Reader:
    """Reads the images of one archive. `wanted` is described at `read_archive`."""

    def __init__(self, files: _Directory | Tar, wanted: Callable[[str], bool] | None) -> None:
        self._files = files
        self._wanted = wanted
        self._json = Budget(limits.JSON_BYTES_MAX, "bytes of manifests and configurations")
        self._unpacked = Budget(limits.LAYER_BYTES_FREE, f"bytes in layers that grow {limits.LAYER_RATIO_MAX}-fold")
        self._blobs: dict[str, Blob] = {}
        self._layers: dict[str, tuple[Blob, str, str]] = {}  # the result of `_layer` for each path

    def images(self) -> list[Image]:
        """Return the wanted images. If the archive has both formats, the OCI layout takes precedence."""
        has_index, has_list = (self._files.size(name) is not None for name in ("index.json", "manifest.json"))
        if not (has_index or has_list):
            raise ArchiveError(
                "there is no index.json or manifest.json, so this is not an image archive "
                "(use `docker save`, not `docker export`)"
            )
        if has_index and (entries := _entries(json.loads(self._read("index.json"))["manifests"])):
            images = self._from_layout(entries)
            with suppress(_MissingError, ValueError, LookupError, TypeError):  # a layout needs no manifest.json
                self._repair(images, self._docker_entries())
        else:
            images = self._from_docker(self._docker_entries()) if has_list else []
        if not images and self._wanted is None:
            raise ArchiveError("the archive has no images")
        return images

    def _select(self, image: Image, digest: Digest | None) -> bool:
        """Return whether an image is wanted, by its digest or by one of its names or tags.

        An image that is wanted by its digest keeps all names and tags. Otherwise the unwanted ones are removed from it.
        """
        if self._wanted is None or (digest and self._wanted(str(digest))):
            return True
        image.names = list(filter(self._wanted, image.names))
        image.tags = list(filter(self._wanted, image.tags))
        return bool(image.names or image.tags)

    # An OCI layout.

    def _from_layout(self, entries: list[Any]) -> list[Image]:
        """Return the wanted images among the `entries` of `index.json`.

        An entry is *incomplete* if the archive lacks objects that it needs. Such an entry is never returned:

        - If it is not wanted, it is skipped.
        - If it has no name or tag, and the archive has complete images, it is skipped too. It is probably a platform or
          an attestation that the tool listed but did not export.
        - Otherwise `_MissingError` is raised.
        """
        by_digest = _listed(entries)
        incomplete: dict[Digest, _MissingError] = {}
        for digest, image in by_digest.items():
            try:
                subject = self._add(image, digest, NESTING_MAX, Budget(OBJECTS_MAX, "manifests in an image"))
                image.subject = subject or image.subject
                image.variants = variants(digest, partial(self._object, image), image.manifests.__contains__)
            except _MissingError as error:
                incomplete[digest] = error
        images = _with_referrers([image for digest, image in by_digest.items() if digest not in incomplete])
        for digest, missing_error in incomplete.items():
            image = by_digest[digest]
            if (image.names or image.tags or not images) and self._select(image, digest):
                raise missing_error
        return [image for image in images if self._select(image, image.root)]

    def _add(self, image: Image, digest: Digest, depth: int, listed: Budget) -> Digest | None:
        """Add a manifest and all objects that it lists to `image`. Return the manifest's subject.

        Raises `_MissingError` if the archive lacks the manifest or one of its blobs. An index may lack some entries,
        whose platforms are recorded in `image.missing`. But then at least one real platform must be complete.

        `depth` is the number of nesting levels that are still allowed. `listed` limits the total number of entries in
        the image's indexes.
        """
        data = self._read(blob_path(digest))
        if not digest.matches(data) or not depth:
            raise ArchiveError(f"the manifest {digest} is damaged" if depth else "the indexes are nested too deeply")
        manifest = Manifest.parse(data)
        blobs = [
            self._blob(blob_path(part.digest), part.digest, part.size)
            for part in manifest.parts
            if part.kind is Kind.BLOB and not (part.foreign and self._files.size(blob_path(part.digest)) is None)
        ]
        image.blobs |= {blob.digest: blob for blob in blobs}
        entries = manifest.document.get("manifests") or []
        missing_error = None
        has_image = False
        listed.spend(len(entries))
        for entry in entries:
            platform = platform_of(entry.get("platform"))
            try:
                self._add(image, Digest.parse(entry["digest"]), depth - 1, listed)
                if not platform.startswith("unknown/"):  # an attestation has the platform unknown/unknown
                    has_image = True
            except _MissingError as error:
                missing_error = error
                image.missing.append(platform)
        if missing_error and not has_image:
            raise _MissingError(f"the archive has no platform's image completely: {missing_error}")
        image.manifests[digest] = data
        return manifest.subject

    def _object(self, image: Image, _kind: Kind, digest: Digest) -> bytes:
        return image.manifests.get(digest) or self._read(blob_path(digest))

    # Docker's older format.

    def _docker_entries(self) -> list[Any]:
        return _entries(json.loads(self._read("manifest.json")))

    def _repair(self, images: list[Image], entries: list[Any]) -> None:
        """Correct the images in a layout written by Docker 25.0, using the `entries` of its manifest.json.

        That layout omits images that were saved by ID or digest (moby/moby#47210), and 25.0.0 lists the layers in the
        wrong order (moby/moby#47150). `docker load` is not affected, because it reads only manifest.json.
        """
        by_path = {blob_path(digest): image for image in images for digest in image.blobs}
        for entry in entries:
            config = entry["Config"]
            layers = entry["Layers"] or []
            if image := by_path.get(config):
                self._json.spend(len(root := image.manifests[image.root]))
                manifest_layers = [
                    blob_path(Digest.parse(each["digest"])) for each in json.loads(root).get("layers") or ()
                ]
                # The manifest has the right layers in the wrong order, so replace it.
                if manifest_layers != layers and sorted(manifest_layers) == sorted(layers):
                    self._make_manifest(image, config, layers)
            elif not entry.get("RepoTags") and config not in self._blobs and str(config).startswith("blobs/"):
                # The image has no name and its config was not read from the layout, so the layout omitted it.
                images += self._from_docker([entry])

    def _from_docker(self, entries: list[Any]) -> list[Image]:
        """Return the wanted images among the `entries` of `manifest.json`."""
        images = [Image([str(name) for name in each.get("RepoTags") or ()]) for each in entries]
        chosen = [(image, entry) for image, entry in zip(images, entries, strict=True) if self._select(image, None)]
        for image, entry in chosen:
            self._make_manifest(image, entry["Config"], entry["Layers"] or [])
        return [image for image, _ in chosen]

    def _make_manifest(self, image: Image, config_path: str, layer_paths: list[str]) -> None:
        """Build an OCI manifest for an image in Docker's older format, and verify the image.

        That format's only checksums are the config's file name and the config's list of uncompressed layers.
        """
        config = self._read(config_path)
        blob = self._blob(config_path, Digest.of(config), len(config))
        if (named := _IMAGE_ID.fullmatch(posixpath.basename(config_path))) and named[1] != blob.digest.hex:
            raise ArchiveError(f"the configuration {config_path} is damaged; copy or save the archive again")
        described = [(blob, OCI_CONFIG)]
        for path, expected in zip(layer_paths, json.loads(config)["rootfs"]["diff_ids"] or (), strict=True):
            if path not in self._layers:
                self._layers[path] = self._layer(path)
            blob, media_type, diff_id = self._layers[path]
            if diff_id != expected:
                raise ArchiveError(f"the layer {path} is damaged; copy or save the archive again")
            described.append((blob, media_type))
        image.blobs = {blob.digest: blob for blob, _ in described}
        config_descriptor, *layers = (
            {"mediaType": kind, "digest": str(blob.digest), "size": blob.size} for blob, kind in described
        )
        document = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config_descriptor, "layers": layers}
        data = json.dumps(document, separators=(",", ":")).encode()
        self._json.spend(len(data))
        image.manifests = {Digest.of(data): data}
        image.has_own_digest = False
        image.variants = variants(image.root, lambda kind, _: config if kind is Kind.BLOB else data, lambda _: True)

    def _layer(self, path: str) -> tuple[Blob, str, str]:
        """Return a layer, its media type, and the digest of its uncompressed bytes ("" if decompression fails)."""
        size = self._size(path)
        with self._files.open(path) as file:
            compression = compression_of(file.read(MAGIC_BYTES))
            file.seek(0)
            blob = self._blob(path, _hash(file, Budget(size, "bytes in a layer"))[0], size)
            if not compression:
                return blob, _LAYER, str(blob.digest)
            file.seek(0)
            # A negative amount adds to the budget: each compressed byte allows `LAYER_RATIO_MAX` more unpacked bytes.
            self._unpacked.spend(-size * limits.LAYER_RATIO_MAX)
            try:
                diff_id, unpacked = _hash(decompressed(file), self._unpacked)
            except LimitError:
                raise
            except ArchiveError:
                return blob, _LAYER, ""
        if compression in {"gzip", "zstd"}:
            return blob, f"{_LAYER}+{compression}", str(diff_id)
        # Docker loads xz and bzip2 layers, but no media type exists for them, so they are pushed uncompressed.
        return Blob(diff_id, unpacked, lambda: decompressed(blob.open())), _LAYER, str(diff_id)

    # Files.

    def _blob(self, path: str, digest: Digest, size: int) -> Blob:
        """Return the `Blob` for a file. Raises `ArchiveError` if the file is missing or has another size."""
        files = self._files
        if (actual := self._size(path)) != size:
            raise ArchiveError(f"{digest} has {actual} bytes in the archive, not {size}")
        if path not in self._blobs:
            release = partial(files.release, path) if isinstance(files, Tar) and files.is_temporary else None
            self._blobs[path] = Blob(digest, size, partial(files.open, path), release)
        return self._blobs[path]

    def _size(self, path: str) -> int:
        size = self._files.size(path)
        if size is None:
            raise _MissingError(f"{path} is missing from the archive")
        return size

    def _read(self, path: str) -> bytes:
        """Read a JSON file, within the limits on its own size and on that of all such files."""
        if (size := self._size(path)) > MANIFEST_BYTES_MAX:
            raise LimitError(f"{path} has more than {MANIFEST_BYTES_MAX:,} bytes, which is the limit")
        self._json.spend(size)
        with self._files.open(path) as file:
            return check_json_size(file.read())


def _entries(listed: list[Any] | None) -> list[Any]:
    """Return a JSON list that may be null. Raises `LimitError` if it has too many entries."""
    Budget(limits.LISTED_MAX, "names").spend(len(listed or ()))
    return listed or []


def _listed(entries: list[Any]) -> dict[Digest, Image]:
    """Return an `Image` for each digest in `index.json`, with only its names, tags and subject filled in."""
    images: dict[Digest, Image] = {}
    for entry in entries:
        annotations = entry.get("annotations") or {}
        image = images.setdefault(Digest.parse(entry["digest"]), Image())
        name = str(annotations.get(NAME) or annotations.get(REFERENCE) or "")
        if suffix := _COSIGN_KINDS.get(annotations.get("kind", "")):  # `cosign save` lists the signed image first
            signed = next(iter(images))
            name = f"{signed.algorithm}-{signed.hex}.{suffix}"
        if name and not name.startswith("sha256:"):  # the CRI also names each image by its ID
            is_name = NAME in annotations or "/" in name or ":" in name
            (image.names if is_name else image.tags).append(name)
            image.subject = image.subject or subject_of_tag(name.rpartition(":")[2])
        if SUBJECT in annotations and not image.names:
            image.subject = Digest.parse(annotations[SUBJECT])
    return images


def _with_referrers(listed: list[Image]) -> list[Image]:
    """Return the images to load among a layout's entries, with their referrers attached.

    Not every entry is an image of its own, because oras also lists each platform of an index, and each referrer:

    - A platform of an index is returned only if it has a name or a tag.
    - A referrer is attached to the image that it refers to. It is also returned if it has a name of its own.
    - A referrer whose subject is not in the archive is returned like any other image.
    """
    in_an_index = {digest for each in listed for digest in each.manifests if digest != each.root}
    in_archive = {digest for each in listed for digest in each.manifests}
    # Drop the unnamed entries that only repeat a platform of an index.
    listed = [each for each in listed if each.names or each.tags or each.subject or each.root not in in_an_index]
    by_subject: dict[Digest | None, list[Image]] = {}
    for each in listed:
        by_subject.setdefault(each.subject, []).append(each)
    images = [each for each in listed if each.subject not in in_archive]
    referrer_budget = Budget(limits.LISTED_MAX, "referrers")
    for image in images:
        subjects = list(image.manifests)
        seen = {image}
        # The loop extends its own list, so that it also reaches the referrers of referrers.
        for subject in subjects:
            for referrer in by_subject.get(subject, ()):
                if referrer not in seen:
                    referrer_budget.spend(1)
                    seen.add(referrer)
                    image.referrers.append(referrer)
                    subjects += referrer.manifests
    repositories = {_REFERENCE_AT_END.sub("", name) for each in images for name in each.names}
    for referrer in (each for each in listed if each.subject in in_archive):
        for name in list(referrer.names):
            repository, _, tag = name.rpartition(":")
            # A name such as app:sha256-HEX.sig only links the referrer to its subject. Keep just the tag, so that the
            # referrer is pushed to whichever repository its subject is pushed to.
            if subject_of_tag(tag) and repository in repositories:
                referrer.names.remove(name)
                referrer.tags.append(tag)
        if referrer.names:
            images.append(referrer)
    return images


def _hash(file: IO[bytes], budget: Budget) -> tuple[Digest, int]:
    """Return the digest and the size of the rest of a file. Its bytes are counted against `budget`."""
    hasher = hashlib.sha256()
    size = 0
    while chunk := file.read(limits.COPY_BYTES):
        budget.spend(len(chunk))
        hasher.update(chunk)
        size += len(chunk)
    return Digest("sha256", hasher.hexdigest()), size
