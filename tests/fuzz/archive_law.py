"""What holds for any bytes that `skvaller load` is given, and archives from which to make such bytes."""

from __future__ import annotations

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
    """The reader raises only `ArchiveError`, and what it returns can be pushed. Returns whether it took the bytes."""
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


def changed_archive(chance: random.Random) -> bytes:
    """An archive with faults at some of its levels: in a document, in a tar header, in its bytes."""
    data = _layout(chance) if chance.random() < 0.7 else docker_format(gzip.compress(b"layer", mtime=0), b"layer")
    if chance.random() < 0.3:
        member = tarfile.TarInfo(chance.choice(["layer", "index.json", "../x"]))
        member.type = chance.choice([tarfile.REGTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE, tarfile.GNUTYPE_SPARSE])
        member.pax_headers = {chance.choice(FIELDS): chance.choice(NUMBERS) for _ in range(chance.randrange(4))}
        at = chance.choice([0, -(-len(data.rstrip(b"\0")) // 512) * 512])
        data = data[:at] + member.tobuf() + data[at:]
    if chance.random() < 0.2:
        data = _changed_header(chance, data)
    data = chance.choice([bytes, bytes, zstd.compress, lambda d: gzip.compress(d, mtime=0), _xz])(data)
    if chance.random() < 0.2:
        at = chance.randrange(len(data))
        data = data[:at] + chance.randbytes(chance.randrange(3)) + data[at + chance.choice([1, 512, len(data)]) :]
    return data


def _xz(data: bytes) -> bytes:
    return lzma.compress(data, preset=0)


def _layout(chance: random.Random) -> bytes:
    """A document changes before its digest is computed, so that the reader gets to parse it."""
    vendor = Vendor()

    def sometimes(data: bytes) -> bytes:
        return vendor.add(_changed_json(chance, data) if chance.random() < 0.15 else data)

    own, foreign = sometimes(vendor.image(b"one")), sometimes(vendor.image(b"other", FOREIGN))
    root = sometimes(vendor.index(own, foreign))
    named = [("app:v1", root), ({}, own), ({}, sometimes(vendor.artifact(b"signature", root)))]
    with tarfile.open(fileobj=io.BytesIO(vendor.archive(*named))) as archive:
        files = {each.name: archive.extractfile(each).read() for each in archive if chance.random() > 0.03}
    return tar({path: sometimes(data) if path == "index.json" else data for path, data in files.items()})


def _changed_json(chance: random.Random, data: bytes) -> bytes:
    document = holder = json.loads(data)
    while isinstance(holder, dict | list) and holder:
        parent, key = holder, chance.choice(list(holder) if isinstance(holder, dict) else range(len(holder)))
        holder = parent[key] if chance.random() < 0.8 else None
    parent[key] = chance.choice(VALUES)
    return json.dumps(document).encode()


def _changed_header(chance: random.Random, data: bytes) -> bytes:
    """Change the size or the type of an entry, and correct the checksum."""
    at = chance.choice([at for at in range(0, len(data), 512) if data[at + 257 : at + 262] == b"ustar"] or [0])
    header = bytearray(data[at : at + 512])
    if chance.random() < 0.5:
        header[124:136] = chance.choice(
            [b"\xff" * 12, b"\x80" + chance.randbytes(11), b"%011o\0" % chance.randrange(9999)]
        )
    else:
        header[156] = chance.choice(b"0125LKSxg?")
    header[148:156] = b" " * 8
    header[148:156] = b"%06o\0 " % sum(header)
    return data[:at] + header + data[at + 512 :]
