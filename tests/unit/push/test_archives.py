"""Archives as tools write them, and archives that are broken."""

import bz2
import gzip
import json
import lzma
import random
from contextlib import suppress

import pytest

from mirror.commands.push_agent import cluster_name
from mirror.core.disk import DiskGuard
from mirror.core.oci import OCI_INDEX, Digest
from mirror.push.archives import ArchiveError, read_archive
from mirror.push.archives.compression import zstd
from mirror.push.archives.images import REFERENCE, SUBJECT
from mirror.push.catalog import Name, Record, Report, ReportKind
from mirror.push.manifests import InvalidManifestError, Manifest
from mirror.push.variants import platforms
from tests.unit.push.agents import descriptor, manifest
from tests.unit.push.archives import (
    BASE,
    FOREIGN,
    TOP,
    TWO,
    Pipe,
    Vendor,
    docker_format,
    layout,
    nested_repeats,
    old_format,
    read,
    tar,
)


def fast_bzip2(data):
    return bz2.compress(data, 1)


@pytest.mark.parametrize("compress", [bytes, gzip.compress, zstd.compress, lzma.compress, bz2.compress, fast_bzip2])
def test_an_archive_of_several_images_is_read_however_it_is_compressed(compress):
    (first, first_blobs), (second, second_blobs) = read(compress(tar(TWO)))
    assert (first.names, first.root) == (["docker.io/library/app:dev"], Digest.of(manifest(BASE, TOP)))
    assert (first_blobs, second.names, second_blobs) == ({b"{}", BASE, TOP}, ["quay.io/team/db:1"], {b"{}", BASE})


def test_dockers_old_format_gets_a_manifest():
    ((image, blobs),) = read(old_format())
    _config, *layers = Manifest.parse(image.manifests[image.root]).parts
    assert [each.digest for each in layers] == [Digest.of(each) for each in (BASE, TOP, BASE)]
    assert image.names == ["app:dev", "app:latest"]
    assert {BASE, TOP} < blobs


def test_platforms_whose_manifest_or_layers_are_missing_do_not_change_the_index():
    children = {"amd64": manifest(BASE), "arm64": manifest(BASE, TOP), "s390x": manifest(b"absent")}
    entries = [descriptor(data, platform={"os": "linux", "architecture": name}) for name, data in children.items()]
    root = json.dumps({"mediaType": OCI_INDEX, "manifests": entries}).encode()
    ((image, blobs),) = read(tar(layout({"app:dev": root}, BASE, children["amd64"], children["arm64"])))
    assert list(image.manifests.values()) == [children["amd64"], root]
    assert platforms(image.variants) == ["linux/amd64"]
    assert (image.missing, blobs) == (["linux/arm64", "linux/s390x"], {b"{}", BASE})
    with pytest.raises(ArchiveError, match="no platform"):
        read(tar(layout({"app:dev": root})))


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "input is empty"),
        (b"FROM scratch\n", "not a tar file"),
        (b"PK\3\4" + BASE, "a zip file"),
        (b"\xff\xfe" + BASE, "PowerShell"),
        (tar({"bin/sh": BASE}), "not `docker export`"),
        (tar({"index.json": b'{"manifests": []}'}), "no images"),
        (tar({"manifest.json": b"{1"}), "list of images is invalid"),
        (tar(layout({"app:dev": manifest(BASE, TOP)}, BASE)), f"{Digest.of(TOP).hex} is missing"),
        (old_format(top=BASE), "is damaged"),
        (gzip.compress(tar(TWO))[:-400], "cut off"),
        (zstd.compress(tar(TWO))[:-400], "cut off"),
        (b"\x1f\x8b" + BASE, "cannot be decompressed"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_foreign_or_broken_file_gets_a_message_with_the_cause(data, cause):
    with pytest.raises(ArchiveError, match=cause):
        read(data)


@pytest.mark.parametrize("archive", [tar(TWO), old_format()], ids=["oci", "docker"])
def test_an_archive_that_is_cut_anywhere_is_reported_as_cut_off(archive):
    for length in range(300, len(archive.rstrip(b"\0")) - 512, 256):
        with pytest.raises(ArchiveError, match="cut off"):
            read(archive[:length])


def test_paths_and_links_in_an_archive_never_reach_the_file_system(tmp_path):
    outside = tmp_path / "layer.tar"
    outside.write_bytes(BASE)
    escaping = [str(outside), "b/layer.tar", "c/layer.tar"]
    for archive in (old_format(layers=escaping), old_format(link=str(outside)), old_format(link="layer.tar")):
        with pytest.raises(ArchiveError, match="missing from the archive"):
            read(archive)
    assert read(tar(TWO | {str(tmp_path / "written"): TOP}))
    assert list(tmp_path.iterdir()) == [outside]


def mutated(chance: random.Random, data: bytes) -> bytes:
    start = chance.randrange(len(data))
    new = chance.choice([chance.randbytes(1), b"null", b"[]", b"{}", b"1", b'"', b"-", b""])
    if chance.random() < 0.5:  # a whole value
        document = holder = json.loads(data)
        while isinstance(holder, dict | list) and holder:
            parent, key = holder, chance.choice(list(holder) if isinstance(holder, dict) else range(len(holder)))
            holder = parent[key] if chance.random() < 0.7 else None
        parent[key] = chance.choice([None, [], {}, [1], -1, 1.5, "", "x", True, 10**30])
        return json.dumps(document).encode()
    return data[:start] + new + data[start + chance.randrange(4) :]


@pytest.mark.slow
def test_the_parsers_raise_only_their_own_errors():
    chance = random.Random(0)
    entry = descriptor(manifest(BASE), platform={"os": "linux"})
    root = json.dumps({"mediaType": OCI_INDEX, "manifests": [entry], "subject": entry}).encode()
    report = Report(
        ReportKind.HOLDS, "a", Record(cluster_name("app", ["skvaller.internal"]), Digest.of(b""), version=1)
    )
    assert Report.parse(report.key) == report
    for _ in range(400):
        parsed = Report.parse(b"H" + mutated(chance, report.key[1:]))
        assert parsed is None or Report.parse(parsed.key) == parsed
        changed = mutated(chance, chance.choice([root, manifest(BASE, TOP)]))
        with suppress(InvalidManifestError):
            Manifest.parse(changed).as_referrer(Digest.of(changed), len(changed))
        files = layout({"app:dev": changed}, BASE, TOP, manifest(BASE))
        for archive in (files, TWO | {"index.json": mutated(chance, TWO["index.json"])}):
            with suppress(ArchiveError):
                read(tar(archive))


def test_the_longest_report_fits_into_a_gossip_key():
    digest = Digest.of(b"", "sha512")
    name = cluster_name(f"skvaller.internal/{'a' * 153}:{'t' * 128}", ["skvaller.internal"])
    record = Record(Name(name.repository, name.reference), digest, 10**13, digest, 10**10, 10**10, 10**13)
    assert len(str(name)) == 300
    assert len(Report(ReportKind.DECLINES, "n" * 253, record, "r" * 1000).key) <= 1024


@pytest.mark.slow
def test_an_archive_whose_indexes_repeat_each_other_is_refused_quickly():
    *inner, root = nested_repeats(50)
    with pytest.raises(ArchiveError, match="more than 4,096 manifests"):
        read(tar(layout({"app:dev": root}, BASE, *inner)))


@pytest.mark.parametrize("compress", [gzip.compress, zstd.compress, lzma.compress, bz2.compress])
def test_a_compressed_layer_of_dockers_old_format_is_verified(compress):
    stored = compress(BASE)
    ((image, blobs),) = read(docker_format(stored))
    assert (stored if compress in {gzip.compress, zstd.compress} else BASE) in blobs
    assert set(image.blobs) == set(map(Digest.of, blobs))
    for damaged in (stored[:1500] + bytes([stored[1500] ^ 1]) + stored[1501:], stored[:-20], compress(TOP)):
        with pytest.raises(ArchiveError, match="the layer layer is damaged"):
            read(docker_format(damaged))


def test_a_configuration_is_verified_against_its_file_name():
    with pytest.raises(ArchiveError, match=r"configuration .* is damaged"):
        read(docker_format(BASE, config_path=f"{'0' * 64}.json"))


def test_the_checksum_at_the_end_of_a_compressed_archive_is_verified():
    data = gzip.compress(tar(TWO))
    with pytest.raises(ArchiveError, match="CRC"):
        read(data[:-8] + bytes(4) + data[-4:])


@pytest.mark.parametrize("compress", [gzip.compress, zstd.compress, lzma.compress, bz2.compress])
def test_an_archive_that_was_compressed_in_parts_is_read(compress):
    skippable = b"\x50\x2a\x4d\x18\4\0\0\0size" if compress is zstd.compress else b""  # as pzstd writes
    assert len(read(skippable + compress(tar(TWO)[:5000]) + compress(tar(TWO)[5000:]))) == 2


def test_referrers_and_platforms_that_a_layout_lists_are_not_images_of_their_own():
    vendor = Vendor()
    own, foreign = vendor.image(BASE), vendor.image(TOP, FOREIGN)
    root = vendor.index(own, foreign)
    sbom, cosign = vendor.artifact(b"sbom", own), vendor.artifact(b"signature")
    signature, tag = vendor.artifact(b"signature of the sbom", sbom), f"sha256-{Digest.of(root).hex}.sig"
    unexported = ({SUBJECT: str(Digest.of(own))}, manifest(b"absent"))
    for label in ({REFERENCE: tag}, f"quay.io/app:{tag}", {"kind": "dev.cosignproject.cosign/sigs"}):
        unnamed = [({}, each) for each in (signature, own, foreign, sbom)]
        ((image, _),) = read(vendor.archive(("quay.io/app:v1", root), *unnamed, (label, cosign), unexported))
        referrers = {each.manifests[each.root]: each.tags for each in image.referrers}
        assert (image.root, referrers) == (Digest.of(root), {sbom: [], signature: [], cosign: [tag]})


def test_an_incomplete_image_matters_only_if_it_is_wanted():
    vendor = Vendor()
    archive = vendor.archive(("app:v1", vendor.image(BASE)), ("db:v1", vendor.image(TOP)), without=(TOP,))
    with read_archive(Pipe(archive), wanted="app:v1".__eq__, guard=DiskGuard()) as images:
        assert [each.names for each in images] == [["app:v1"]]
    with pytest.raises(ArchiveError, match="missing from the archive"):
        read(archive)
