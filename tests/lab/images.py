"""Builds test images whose layers hold seeded random bytes."""

import json
import platform
import random
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from mirror.commands.demo.image_builder import CONFIG, _as_json, _write_document, _write_name, build_image
from mirror.core.oci import OCI_INDEX, OCI_MANIFEST, Descriptor, Digest

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

FILE_BYTES_MAX = 4_000_000

HERE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
"""This machine's architecture as Go names it, which is the one that its containerd pulls."""


@dataclass(frozen=True, slots=True)
class Image:
    """An image in a lab registry.

    `name` is what a user types (`registry.test/lib/app:v1`). `root` is what the name resolves to: a manifest, or an
    index of several architectures.
    """

    name: str
    root: Descriptor
    layout: Path

    @property
    def pinned(self) -> str:
        """The name by digest: `registry.test/lib/app@sha256:...`."""
        return f"{self.name.rpartition(':')[0]}@{self.root.digest}"

    def manifest(self, architecture: str = HERE) -> Digest:
        """The digest of the manifest of one architecture."""
        if self.root.media_type != OCI_INDEX:
            return self.root.digest
        for entry in self._document(self.root.digest)["manifests"]:
            if entry["platform"]["architecture"] == architecture:
                return Digest.parse(entry["digest"])
        raise KeyError(architecture)

    def layers(self, architecture: str = HERE) -> dict[Digest, int]:
        """The layers of one architecture with their sizes in bytes, lowest first."""
        entries = self._document(self.manifest(architecture))["layers"]
        return {Digest.parse(entry["digest"]): entry["size"] for entry in entries}

    def objects(self, architecture: str = HERE) -> set[Digest]:
        """Everything that a node of this architecture pulls."""
        manifest = self.manifest(architecture)
        config = Digest.parse(self._document(manifest)["config"]["digest"])
        return {self.root.digest, manifest, config, *self.layers(architecture)}

    def size(self, architecture: str = HERE) -> int:
        """The bytes of the layers of one architecture."""
        return sum(self.layers(architecture).values())

    def _document(self, digest: Digest) -> dict[str, Any]:
        document = json.loads((self.layout / "blobs" / digest.algorithm / digest.hex).read_bytes())
        assert isinstance(document, dict)
        return document


def build(layout: Path, tag: str, seed: str, layer_bytes: Sequence[int], architectures: Sequence[str]) -> Descriptor:
    """Build an image with one uncompressed layer of each size. The same seed produces the same image."""
    return build_image(
        layout,
        tag,
        {
            architecture: [
                _files(random.Random(f"{seed} {architecture} {number}"), number, size)
                for number, size in enumerate(layer_bytes)
            ]
            for architecture in architectures
        },
        gzip_level=None,
    )


def build_attested(layout: Path, tag: str, seed: str, layer_bytes: Sequence[int]) -> Descriptor:
    """Build an index as buildx does: this platform and a small second one, each with a provenance attestation."""
    blobs, images, attestations = layout / "blobs" / "sha256", [], []

    def write(media_type: str, **document: Any) -> dict[str, Any]:
        return _as_json(_write_document(blobs, media_type, document))

    unknown, predicate = {"architecture": "unknown", "os": "unknown"}, "https://slsa.dev/provenance/v0.2"
    for architecture, sizes in ((HERE, layer_bytes), ("amd64" if HERE == "arm64" else "arm64", [10_000])):
        image = build(layout, tag, seed, sizes, [architecture])
        images.append(_as_json(image) | {"platform": {"architecture": architecture, "os": "linux"}})
        subject = [{"name": seed, "digest": {"sha256": image.digest.hex}}]
        statement = write("application/vnd.in-toto+json", predicateType=predicate, subject=subject)
        config = write(CONFIG, **unknown, config={}, rootfs={"type": "layers", "diff_ids": [statement["digest"]]})
        layer = statement | {"annotations": {"in-toto.io/predicate-type": predicate}}
        manifest = write(OCI_MANIFEST, schemaVersion=2, mediaType=OCI_MANIFEST, config=config, layers=[layer])
        about = {"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": str(image.digest)}
        attestations.append(manifest | {"platform": unknown, "annotations": about})
    index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": images + attestations}
    root = _write_document(blobs, OCI_INDEX, index)
    _write_name(layout, tag, root)
    return root


def _files(rng: random.Random, number: int, size: int) -> Iterator[tuple[str, bytes]]:
    for position in range(0, size, FILE_BYTES_MAX):
        yield f"layer{number}/{position}", rng.randbytes(min(FILE_BYTES_MAX, size - position))
