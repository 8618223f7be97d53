"""The property that `skvaller load` must satisfy for any input, and a generator of damaged archives to test it with."""

import gzip
import io
import json
import lzma
import random
import tarfile
from contextlib import suppress

from mirror.core.disk import DiskGuard
from mirror.core.oci import Digest
from mirror.push.archives import ArchiveError, read_archive
from mirror.push.archives.compression import zstd
from mirror.push.variants import index_of, platforms
from tests.unit.push.archives import FOREIGN, Pipe, Vendor, docker_format, tar

BYTES_MAX = 1_000_000
VALUES = [None, [], {}, [1], [{}], -1, 1.5, "", "x", "a:b", "\ud800", True, 10**30, str(Digest.of(b""))]
NUMBERS = ["-1", "-512", "0", "1", "513", "9" * 30, "x", "", "1,2", "0,9999999999", "5,-5"]
FIELDS = ["size", "path", "linkpath", *(f"GNU.sparse.{each}" for each in ("map", "size", "realsize", "major", "minor"))]


def check(data: bytes, *, piped: bool) -> bool:
    """Assert that the reader raises only `ArchiveError`, and returns only pushable images. Return whether it accepted
    `data`.
    """
    stream = Pipe(data) if piped else io.BytesIO(data)
    with suppress(ArchiveError), read_archive(stream, bytes_max=BYTES_MAX, guard=DiskGuard(kubelet=False)) as images:
        for image in (each for first in images for each in (first, *first.referrers)):
            assert all(digest.matches(manifest) for digest, manifest in image.manifests.items())
            assert {each.digest for each in image.variants if each.is_present} <= image.manifests.keys()
            assert len(platforms(image.variants)) <= len(json.loads(index_of(image.variants))["manifests"])
            for blob in image.blobs.values():
                with blob.open() as file:
                    assert len(file.read(BYTES_MAX)) == min(blob.size, BYTES_MAX)
        return True
    return False


def changed_archive(rng: random.Random) -> bytes:
    """Return an archive that may be damaged in a JSON document, in a tar header, or in its raw bytes."""
    data = _layout(rng) if rng.random() < 0.7 else docker_format(gzip.compress(b"layer", mtime=0), b"layer")
    if rng.random() < 0.3:
        member = tarfile.TarInfo(rng.choice(["layer", "index.json", "../x"]))
        member.type = rng.choice([tarfile.REGTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE, tarfile.GNUTYPE_SPARSE])
        member.pax_headers = {rng.choice(FIELDS): rng.choice(NUMBERS) for _ in range(rng.randrange(4))}
        at = rng.choice([0, -(-len(data.rstrip(b"\0")) // 512) * 512])
        data = data[:at] + member.tobuf() + data[at:]
    if rng.random() < 0.2:
        data = _changed_header(rng, data)
    data = rng.choice([bytes, bytes, zstd.compress, lambda d: gzip.compress(d, mtime=0), _xz])(data)
    if rng.random() < 0.2:
        at = rng.randrange(len(data))
        data = data[:at] + rng.randbytes(rng.randrange(3)) + data[at + rng.choice([1, 512, len(data)]) :]
    return data


def _xz(data: bytes) -> bytes:
    return lzma.compress(data, preset=0)


def _layout(rng: random.Random) -> bytes:
    """Build an OCI archive. Documents are damaged before their digest is computed, so that the reader gets to parse
    them.
    """
    vendor = Vendor()

    def sometimes(data: bytes) -> bytes:
        return vendor.add(_changed_json(rng, data) if rng.random() < 0.15 else data)

    own, foreign = sometimes(vendor.image(b"one")), sometimes(vendor.image(b"other", FOREIGN))
    root = sometimes(vendor.index(own, foreign))
    named = [("app:v1", root), ({}, own), ({}, sometimes(vendor.artifact(b"signature", root)))]
    with tarfile.open(fileobj=io.BytesIO(vendor.archive(*named))) as archive:
        files = {each.name: archive.extractfile(each).read() for each in archive if rng.random() > 0.03}
    return tar({path: sometimes(data) if path == "index.json" else data for path, data in files.items()})


def _changed_json(rng: random.Random, data: bytes) -> bytes:
    document = holder = json.loads(data)
    while isinstance(holder, dict | list) and holder:
        parent, key = holder, rng.choice(list(holder) if isinstance(holder, dict) else range(len(holder)))
        holder = parent[key] if rng.random() < 0.8 else None
    parent[key] = rng.choice(VALUES)
    return json.dumps(document).encode()


def _changed_header(rng: random.Random, data: bytes) -> bytes:
    """Change the size or the type of an entry, and correct the checksum."""
    at = rng.choice([at for at in range(0, len(data), 512) if data[at + 257 : at + 262] == b"ustar"] or [0])
    header = bytearray(data[at : at + 512])
    if rng.random() < 0.5:
        header[124:136] = rng.choice([b"\xff" * 12, b"\x80" + rng.randbytes(11), b"%011o\0" % rng.randrange(9999)])
    else:
        header[156] = rng.choice(b"0125LKSxg?")
    header[148:156] = b" " * 8
    header[148:156] = b"%06o\0 " % sum(header)
    return data[:at] + header + data[at + 512 :]
