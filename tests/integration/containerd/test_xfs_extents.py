"""Layers that arrive together on XFS are not interleaved on the disk."""

import re

from mirror.core.content.source import Request
from mirror.core.disk import DiskGuard
from mirror.core.oci import Digest, Kind, Repository
from mirror.stores.oci_layout import OciLayout
from tests.lab.disk import mount_disk
from tests.lab.process import run

MIB = 2**20
WRITE_BYTES, WRITES = MIB // 4, 80


async def test_the_store_writes_a_layer_in_few_extents_and_allocates_nothing_behind_it(lab):
    [node] = await lab.add_machines(1)
    await mount_disk(disk := node.directory / "disk", 512 * MIB, "xfs")
    store, chunks = OciLayout(disk / "layout", 10**9, guard=DiskGuard(0)), [bytes([n]) * WRITE_BYTES for n in range(3)]
    digests = [Digest.of(each * WRITES) for each in chunks]
    requests = (Request(Repository("r.test", "app"), Kind.BLOB, each) for each in digests)
    ingests = [await store.ingest(each, WRITE_BYTES * WRITES) for each in requests]
    for _ in range(WRITES):
        for ingest, chunk in zip(ingests, chunks, strict=True):
            assert await ingest.write([chunk])
    for ingest, digest in zip(ingests, digests, strict=True):
        assert await ingest.commit()
        file = disk / "layout" / "blobs" / "sha256" / digest.hex
        assert int(re.search(r": (\d+) extent", await run("filefrag", "-s", file))[1]) <= 3
        assert file.stat().st_blocks * 512 < WRITE_BYTES * WRITES + MIB
