"""The manifest cache is limited in size, count and age, and a store serves a manifest only while it has it."""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING

import pytest

from mirror.compat.retired.manifests_in_memory import (
    COUNT_MAX,
    KEPT_S,
    MANIFEST_BYTES_KEPT_MAX,
    ManifestsInMemory,
    manifest_content,
)
from mirror.core.content.source import MemoryBody, Request
from mirror.core.oci import OCI_MANIFEST, ByteRange, Descriptor, Digest, Kind, Repository
from mirror.stores.containerd import ContainerdSettings, ContainerdStore
from mirror.stores.oci_layout import OciLayout
from tests.support.page_cache import needs_nowait

if TYPE_CHECKING:
    from pathlib import Path

    from mirror.core.content.source import Content

DATA = b'{"mediaType":"application/vnd.oci.image.manifest.v1+json","layers":[]}'


def request(digest: Digest, part: ByteRange | None = None) -> Request:
    return Request(Repository("registry.test", "lib/app"), Kind.MANIFEST, digest, part)


def described(data: bytes) -> Descriptor:
    return Descriptor(OCI_MANIFEST, Digest.of(data), len(data))


def body_of(content: Content | None) -> bytes | None:
    if content is None:
        return None
    assert isinstance(content.body, MemoryBody)
    return content.body.data


def test_the_newest_small_manifests_are_cached_until_they_expire() -> None:
    now = 0.0
    manifests = ManifestsInMemory(lambda: now)
    large = b"x" * (MANIFEST_BYTES_KEPT_MAX + 1)
    manifests.keep(described(large), large)
    assert manifests.find(Digest.of(large)) is None
    data = [b"%d" % number for number in range(COUNT_MAX + 1)]
    for each in data:
        manifests.keep(described(each), each)
    assert manifests.find(Digest.of(data[0])) is None
    kept = manifests.find(Digest.of(data[-1]))
    assert kept is not None
    assert body_of(manifest_content(kept, request(Digest.of(data[-1]), ByteRange(1)))) == data[-1][1:]
    now = KEPT_S + 1
    assert manifests.find(Digest.of(data[-1])) is None


@pytest.mark.parametrize("kind", ["containerd", "layout"])
@needs_nowait
async def test_a_manifest_that_left_the_store_is_not_served_from_memory(tmp_path: Path, kind: str) -> None:
    blobs, digest = tmp_path / "blobs" / "sha256", Digest.of(DATA)
    blobs.mkdir(parents=True)
    (blobs / digest.hex).write_bytes(DATA)
    settings = ContainerdSettings(tmp_path / "no.sock", content_dir=tmp_path)
    store = ContainerdStore(settings) if kind == "containerd" else OciLayout(tmp_path, 10**6)
    async with aclosing(store.watch()) as events:
        await anext(events)
        for _ in range(2):
            assert body_of(store.at_hand(request(digest))) == DATA
        (blobs / digest.hex).unlink()
        await anext(events)
        assert store.at_hand(request(digest)) is None
