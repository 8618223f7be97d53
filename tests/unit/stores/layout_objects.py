"""Writes objects to an image layout, and lists those on its disk."""

from pathlib import Path
from typing import TYPE_CHECKING

from mirror.core.content.source import Request
from mirror.core.oci import ByteRange, Digest, Kind, Repository
from mirror.stores.oci_layout import OciLayout

if TYPE_CHECKING:
    from mirror.core.oci import Reference

REPOSITORY = Repository.parse("registry.example:5000", "team/app")


def asked(reference: Reference, kind: Kind = Kind.BLOB, part: ByteRange | None = None) -> Request:
    return Request(REPOSITORY, kind, reference, range=part)


def blobs_on_disk(root: Path) -> set[Digest]:
    return {Digest.parse(f"{path.parent.name}:{path.name}") for path in root.glob("blobs/*/*")}


async def keep(store: OciLayout, data: bytes, digest: Digest | None = None) -> bool:
    """Write an object to the store in two chunks. Returns whether it was kept."""
    ingest = await store.ingest(asked(digest or Digest.of(data)), len(data))
    assert ingest is not None
    if not await ingest.write([data[:3], data[3:]]):
        await ingest.abort()
        return False
    return await ingest.commit()
