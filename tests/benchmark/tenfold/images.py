"""Writes private images directly into the registry's storage, because pushing them would take longer than a scene."""

import hashlib
import io
import json
import os
import tarfile
from pathlib import Path

from mirror.core.oci import OCI_MANIFEST, Descriptor, Digest
from tests.lab import Image
from tests.lab.hosted_registry import HostedRegistry
from tests.lab.images import HERE

BLOCK_BYTES = 2**20


def publish(registry: HostedRegistry, name: str, layer_bytes: list[int]) -> Image:
    """Publish `team/NAME:v1` with new layers of at least these sizes."""
    layout = registry.storage.parent / "layout"
    blobs = layout / "blobs" / "sha256"
    blobs.mkdir(parents=True, exist_ok=True)
    repository = registry.storage / "repositories" / "team" / name

    def link(place: str, digest: Digest) -> None:
        (repository / place).mkdir(parents=True)
        (repository / place / "link").write_text(str(digest))

    def store(media_type: str, links: str, head: bytes, size: int = 0) -> dict:
        digest = _write(blobs / "new", head, size)
        file = (blobs / "new").rename(blobs / digest.hex)
        stored = registry.storage / "blobs" / "sha256" / digest.hex[:2] / digest.hex
        stored.mkdir(parents=True)
        (stored / "data").hardlink_to(file)
        link(f"{links}/sha256/{digest.hex}", digest)
        return {"mediaType": media_type, "digest": str(digest), "size": file.stat().st_size}

    layers = [store("application/vnd.oci.image.layer.v1.tar", "_layers", _archive(), size) for size in layer_bytes]
    rootfs = {"type": "layers", "diff_ids": [each["digest"] for each in layers]}
    settings = json.dumps({"os": "linux", "architecture": HERE, "rootfs": rootfs}).encode()
    config = store("application/vnd.oci.image.config.v1+json", "_layers", settings)
    document = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": layers}
    manifest = store(OCI_MANIFEST, "_manifests/revisions", json.dumps(document).encode())
    root = Descriptor(OCI_MANIFEST, Digest.parse(manifest["digest"]), manifest["size"])
    link("_manifests/tags/v1/current", root.digest)
    return Image(f"{registry.name}/team/{name}:v1", root, layout)


def _archive() -> bytes:
    with io.BytesIO() as data:
        with tarfile.open(fileobj=data, mode="w") as archive:
            archive.addfile(tarfile.TarInfo(os.urandom(8).hex()))
        return data.getvalue()


def _write(path: Path, head: bytes, size: int) -> Digest:
    """Write `head`, and pad it to `size`. containerd downloads, hashes and stores the padding, but does not unpack it.

    The file is sparse. Each block begins with random bytes, so that a block in the wrong place changes the digest.
    """
    with path.open("w+b") as file:
        file.write(head)
        for position in range(len(head), size - 8, BLOCK_BYTES):
            file.seek(position)
            file.write(os.urandom(8))
        file.truncate(max(size, len(head)))
        file.seek(0)
        return Digest("sha256", hashlib.file_digest(file, "sha256").hexdigest())
