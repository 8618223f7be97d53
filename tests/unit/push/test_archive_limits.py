"""No archive costs more memory, time or disk space than the limits allow."""

import bz2
import gzip
import io
import lzma
import os
import random
import subprocess
import tarfile
import zlib

import pytest

from mirror.core.disk import DiskGuard, Space
from mirror.push.archives import ArchiveError, limits, read_archive
from mirror.push.archives.compression import zstd
from mirror.push.archives.temporary_copy import TemporaryCopy
from tests.fuzz.archive_law import changed_archive, check
from tests.unit.push.agents import manifest
from tests.unit.push.archives import BASE, TWO, Pipe, docker_format, layout, read, tar

MB = 1024 * 1024


def header(name="file", size=0, kind=tarfile.REGTYPE, **fields) -> bytes:
    member = tarfile.TarInfo(name)
    member.size, member.type = size, kind
    member.pax_headers = {key.replace("_", "."): value for key, value in fields.items()}
    return member.tobuf(tarfile.PAX_FORMAT if fields else tarfile.GNU_FORMAT)


def xz_with_a_huge_window() -> bytes:
    data = bytearray(lzma.compress(tar(TWO), preset=0))
    data[16] = 40  # in the block's header: 4 GB
    data[20:24] = zlib.crc32(data[12:20]).to_bytes(4, "little")
    return bytes(data)


@pytest.mark.slow
def test_any_bytes_are_read_or_refused_with_a_message():
    taken = 0
    for seed in range(600):
        try:
            taken += check(changed_archive(random.Random(seed)), piped=seed % 2 == 0)
        except Exception as error:
            error.add_note(f"changed_archive(random.Random({seed}))")
            raise
    assert 100 < taken < 500


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "cause"),
    [
        (lambda: bz2.compress(bytes(MB)) * 10_000, "not a tar file"),
        (lambda: header() * (limits.ENTRIES_MAX + 1), "32,768 entries"),
        (lambda: header(size=300 * MB, kind=tarfile.GNUTYPE_LONGNAME), "headers of one entry"),
        (lambda: header(size=300 * MB, kind=tarfile.XHDTYPE), "headers of one entry"),
        (lambda: header(kind=tarfile.XHDTYPE) * 2000, "headers of one entry"),
        (lambda: header(comment="c" * 60_000) * 800, "bytes of tar headers"),
        (lambda: header("n" * 2000), "bytes in a path"),
        (lambda: tarfile.TarInfo.create_pax_global_header({str(n): "" for n in range(99)}) + header(), "global"),
        (lambda: header(GNU_sparse_map="0,0", GNU_sparse_realsize=str(10**12)), "holes in sparse files"),
        (lambda: header(GNU_sparse_map=",".join(["0"] * 30_000)) * 10, "pieces of sparse files"),
        (lambda: header() + header(size=-512), "negative size|cut off"),  # a newer tarfile stops at that header
        (lambda: header(size=2 * limits.UNPACKED_BYTES_MAX), "more than 1,000,000,000,000 bytes"),
        (lambda: tar({"manifest.json": b"[" + b"{}," * limits.LISTED_MAX + b"{}]"}), "8,192 names"),
        (xz_with_a_huge_window, "Memory usage limit"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_archive_beyond_a_limit_is_refused(make, cause):
    with pytest.raises(ArchiveError, match=cause), read_archive(io.BytesIO(make()), guard=DiskGuard()):
        pass


def test_layers_and_manifests_have_a_limit_in_all(monkeypatch):
    monkeypatch.setattr(limits, "LAYER_BYTES_FREE", MB)
    assert read(docker_format(gzip.compress(bytes(8 * MB)), bytes(8 * MB)))
    with pytest.raises(ArchiveError, match="layers that grow"):
        read(docker_format(zstd.compress(bytes(8 * MB)), bytes(8 * MB)))
    monkeypatch.setattr(limits, "JSON_BYTES_MAX", 1000)
    with pytest.raises(ArchiveError, match="bytes of manifests"):
        read(tar(TWO))


def test_a_file_that_is_too_large_for_the_temporary_copy_is_refused_before_it_is_copied():
    class NearlyFull(DiskGuard):
        def available(self, *_):
            return Space(MB, 100)

    for limit, cause in (({"bytes_max": MB}, "unpacks to more than"), ({"guard": NearlyFull()}, "free space.*TMPDIR")):
        stream = Pipe(tar({"layer": bytes(8 * MB)}))
        with pytest.raises(ArchiveError, match=cause), read_archive(stream, **{"guard": DiskGuard()} | limit):
            pass
        assert stream.tell() < 4 * MB


def test_the_temporary_copy_shrinks_as_a_layer_is_sent(monkeypatch):
    copies, create = [], TemporaryCopy.__init__
    monkeypatch.setattr(TemporaryCopy, "__init__", lambda self, *more: copies.append(self) or create(self, *more))
    layer = random.Random(0).randbytes(4 * MB)
    with read_archive(
        Pipe(gzip.compress(tar(layout({"app:dev": manifest(layer, BASE)}, layer, BASE)), 1)), guard=DiskGuard()
    ) as (image,):
        (copy,), (config, large, small) = copies, image.blobs.values()
        with large.open() as file:
            for sent in range(1, 5):
                assert file.read(MB) == layer[(sent - 1) * MB : sent * MB]
                large.release(sent * MB)
                assert os.fstat(copy._file.fileno()).st_blocks * 512 < (4.5 - sent) * MB
        assert (config.open().read(), small.open().read()) == (b"{}", BASE)
        with pytest.raises(ArchiveError, match="load the archive again"):
            large.open()


@pytest.mark.parametrize("flags", [["--format=v7"], ["--format=gnu", "--sparse"], ["--format=posix", "--sparse"]])
def test_a_layout_that_tar_has_packed_is_read(tmp_path, flags):
    layer = BASE + bytes(MB)
    for path, data in layout({"app:dev": manifest(layer)}, layer).items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes(data.rstrip(b"\0"))
        os.truncate(tmp_path / path, len(data))
    ((_, blobs),) = read(subprocess.run(["tar", *flags, "-cC", tmp_path, "."], capture_output=True, check=True).stdout)
    assert layer in blobs
