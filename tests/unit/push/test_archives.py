"""Archives as tools write them, archives that are broken, and the commands that read and write them."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import random
import subprocess
import sys
import tarfile
from contextlib import suppress

import pytest

from mirror.commands.push import cluster_name
from mirror.oci import OCI_INDEX, OCI_MANIFEST, Digest
from mirror.push.archives import ArchiveError, ArchiveWriter, read_archive, zstd
from mirror.push.catalog import Name, Record, Report, State
from mirror.push.client import RegistryClient, RegistryError
from mirror.push.manifests import InvalidManifestError, Manifest
from mirror.settings.settings import Settings
from tests.unit.push.agents import APP, agents, descriptor, index, manifest

BASE, TOP = (random.Random(seed).randbytes(3000) for seed in (1, 2))


class Pipe(io.BytesIO):
    def seekable(self):
        return False


def tar(files, links=None) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, data in files.items():
            member = tarfile.TarInfo(path)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
        for path, target in (links or {}).items():
            member = tarfile.TarInfo(path)
            member.type, member.linkname = tarfile.SYMTYPE, target
            archive.addfile(member)
    return buffer.getvalue()


def layout(named: dict[str, bytes], *blobs: bytes, key: str = "io.containerd.image.name") -> dict[str, bytes]:
    files = {f"blobs/sha256/{Digest.of(each).hex}": each for each in (b"{}", *blobs, *named.values())}
    entries = [descriptor(data, OCI_MANIFEST, annotations={key: name}) for name, data in named.items()]
    return files | {"index.json": json.dumps({"schemaVersion": 2, "manifests": entries}).encode()}


def old_format(layers=("a/layer.tar", "b/layer.tar", "c/layer.tar"), top=TOP, link="../a/layer.tar") -> bytes:
    """Docker before 25 links a layer that occurs twice."""
    config = json.dumps({"rootfs": {"diff_ids": [str(Digest.of(each)) for each in (BASE, TOP, BASE)]}}).encode()
    listing = json.dumps([{"Config": "c.json", "RepoTags": ["app:dev", "app:latest"], "Layers": layers}]).encode()
    files = {"./a/layer.tar": BASE, "b/layer.tar": top, "c.json": config, "manifest.json": listing}
    return tar(files, {"c/layer.tar": link})


def read(data: bytes):
    """Each image with the bytes of its blobs."""
    with read_archive(Pipe(data)) as images:
        return [(image, {blob.open().read() for blob in image.blobs.values()}) for image in images]


TWO = layout({"docker.io/library/app:dev": manifest(BASE, TOP), "quay.io/team/db:1": manifest(BASE)}, BASE, TOP)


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


def test_platforms_whose_manifest_or_layers_are_missing_are_left_out():
    children = {"amd64": manifest(BASE), "arm64": manifest(BASE, TOP), "s390x": manifest(b"absent")}
    entries = [descriptor(data, platform={"os": "linux", "architecture": name}) for name, data in children.items()]
    root = json.dumps({"mediaType": OCI_INDEX, "manifests": entries}).encode()
    ((image, blobs),) = read(tar(layout({"app:dev": root}, BASE, children["amd64"], children["arm64"])))
    assert json.loads(image.manifests[image.root])["manifests"] == entries[:1]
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
def test_an_archive_that_is_cut_anywhere_is_called_so(archive):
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


def test_the_parsers_raise_only_their_own_errors():
    chance = random.Random(0)
    entry = descriptor(manifest(BASE), platform={"os": "linux"})
    root = json.dumps({"mediaType": OCI_INDEX, "manifests": [entry], "subject": entry}).encode()
    report = Report(State.HOLDS, "a", Record(cluster_name("app", ["skvaller.internal"]), Digest.of(b""), version=1))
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
    assert len(Report(State.DECLINES, "n" * 253, record, "r" * 1000).key) <= 1024


@pytest.mark.parametrize(
    ("given", "name"),
    [
        ("app", "skvaller.internal/app:latest"),
        ("localhost/team/app:dev", "skvaller.internal/team/app:dev"),
        ("localhost:29990/skvaller.internal/app:dev", "skvaller.internal/app:dev"),
        ("ghcr.io/library/app:1", "skvaller.internal/library/app:1"),
        ("quay.io/team/app:1", "quay.io/team/app:1"),
        ("eu.vendor.test/app:1", "eu.vendor.test/app:1"),
    ],
)
def test_a_name_keeps_its_registry_only_if_that_takes_pushes(given, name):
    assert str(cluster_name(given, ["skvaller.internal", "quay.io", "*.vendor.test"])) == name


async def test_load_images_save_and_remove(tmp_path, capsys):
    archive, saved = tmp_path / "two.tar", tmp_path / "saved.tar"
    archive.write_bytes(tar(TWO))
    async with agents(tmp_path, 2, push_expiry_days=2) as (one, other):
        assert await one.command("load", archive) == 0
        printed, remarks = capsys.readouterr()
        names = printed.split()
        assert names == [
            f"skvaller.internal/app:dev@{Digest.of(manifest(BASE, TOP))}",
            f"skvaller.internal/team/db:1@{Digest.of(manifest(BASE))}",
        ]
        assert "sent 3 of 3 blobs (6.0 kB); on n0, n1" in remarks
        assert "sent 0 of 2 blobs" in remarks

        assert await one.command("images") == 0
        row = capsys.readouterr().out.splitlines()[1]
        assert row.split()[:7] == [
            "skvaller.internal/app:dev",
            names[0].partition("@")[2][:19],
            "6.5",
            "kB",
            "2",
            "of",
            "2",
        ]
        assert row.endswith("in 1 d 23 h")

        assert await other.command("save", "app:dev", "team/db:1", "-o", saved) == 0
        assert [(image.root, blobs) for image, blobs in read(saved.read_bytes())] == [
            (image.root, blobs) for image, blobs in read(tar(TWO))
        ]
        assert await other.command("remove", "app:dev", names[1]) == 0
        assert await other.images() == {}
        before = saved.read_bytes()
        for command in (("remove", "app:dev2"), ("save", "app:dev", "-o", saved)):
            assert await other.command(*command) == 1
            assert "was not pushed" in capsys.readouterr().err
        assert saved.read_bytes() == before


async def test_load_says_what_to_do(tmp_path, capsys, monkeypatch):
    bare = tmp_path / "bare"
    for path, data in layout({"v1": manifest(BASE)}, BASE, key="org.opencontainers.image.ref.name").items():
        (bare / path).parent.mkdir(parents=True, exist_ok=True)
        (bare / path).write_bytes(data)
    large = tmp_path / "large.tar"
    large.write_bytes(tar(layout({"app:dev": manifest(BASE * 3000)}, BASE * 3000)))
    async with agents(tmp_path, push_bytes_max="1M") as (agent,):
        for arguments, advice in [((bare,), "--name"), ((large,), "push_bytes_max"), ((tmp_path,), "not an image")]:
            assert await agent.command("load", *arguments) == 1
            assert advice in capsys.readouterr().err
        assert await agent.command("load", bare, "--name", "app:v1") == 0
        assert "this is the only copy" in capsys.readouterr().err

        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(Pipe(gzip.compress(old_format()))))
        assert await agent.command("load") == 0
        assert json.loads((await agent.send("GET", f"{APP}/tags/list")).body)["tags"] == ["dev", "latest", "v1"]


def test_saving_a_manifest_that_arrives_cut_off_says_so(monkeypatch):
    response = io.BytesIO(manifest(BASE)[:-10])
    response.headers = {"Docker-Content-Digest": str(Digest.of(manifest(BASE)))}
    monkeypatch.setattr(RegistryClient, "_send", lambda *_: response)
    with pytest.raises(RegistryError, match="try again"):
        RegistryClient("").save(cluster_name("app", ["skvaller.internal"]), ArchiveWriter(io.BytesIO()))


async def test_push_is_off_by_default(tmp_path, capsys):
    async with agents(tmp_path, push=Settings().push) as (agent,):
        assert await agent.command("images") == 1
        assert "set push = true" in capsys.readouterr().err
        assert (await agent.send("POST", f"{APP}/blobs/uploads/")).status == 405
        assert (await agent.send("GET", "/v2/", token="")).status == 200


def test_the_token_command_needs_a_secret_or_the_token(tmp_path):
    def token(**environment):
        command = [sys.executable, "-m", "mirror", "token"]
        environment["SKVALLER_CONFIG"] = str(tmp_path / "none")
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert "--secret-file" in token().stderr
    assert token(SKVALLER_PUSH_TOKEN="skvaller-push-1\r\n").stdout == "skvaller-push-1\n"


def nested_repeats(times: int) -> list[bytes]:
    """An image in six indexes, each of which lists the one before it so many times."""
    manifests = [manifest(BASE)]
    for _ in range(6):
        manifests.append(index(*[manifests[-1]] * times))
    return manifests


def test_an_archive_whose_indexes_repeat_each_other_is_refused_quickly():
    *inner, root = nested_repeats(50)
    with pytest.raises(ArchiveError, match="lists more than 4096 manifests"):
        read(tar(layout({"app:dev": root}, BASE, *inner)))


async def test_save_reads_each_manifest_once_however_often_it_is_listed(tmp_path):
    first, *indexes = manifests = nested_repeats(50)
    async with agents(tmp_path) as (agent,):
        assert (await agent.push(str(Digest.of(first)), BASE)).status == 201
        for data in indexes:
            reference = "dev" if data is indexes[-1] else Digest.of(data)
            assert (await agent.send("PUT", f"{APP}/manifests/{reference}", data)).status == 201
        assert await agent.command("save", "app:dev", "-o", tmp_path / "saved.tar") == 0
    with tarfile.open(tmp_path / "saved.tar") as saved:
        assert {f"blobs/sha256/{Digest.of(each).hex}" for each in manifests} <= set(saved.getnames())
