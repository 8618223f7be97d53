"""`skvaller load`, `save` and `images` against whole agents."""

import asyncio
import gzip
import io
import json
import random
import subprocess
import sys
import tarfile
import threading
from unittest.mock import Mock

import pytest

from mirror.cli import run
from mirror.commands.images import image_lines
from mirror.commands.push_agent import cluster_name
from mirror.config.settings import installed
from mirror.config.settings.settings import Settings
from mirror.core.oci import Digest, Kind
from mirror.push import client, loading
from mirror.push.archives.images import REFERENCE
from mirror.push.client import RegistryClient, RegistryError
from mirror.push.service import PushService
from tests.unit.push.agents import APP, agents, descriptor, manifest
from tests.unit.push.archives import (
    BASE,
    FOREIGN,
    OWN,
    TOP,
    TWO,
    Pipe,
    Vendor,
    layout,
    nested_repeats,
    old_format,
    read,
    tar,
)


@pytest.fixture(autouse=True)
def not_installed(tmp_path, monkeypatch):
    monkeypatch.setattr(installed, "SETTINGS_FILE", tmp_path / "skvaller.toml")


@pytest.fixture
def load(tmp_path, capsys):
    """Loads archives, which are given by their bytes. Returns all that the command printed."""

    async def run(agent, *words, code=0):
        files = {each: tmp_path / f"{Digest.of(each).hex}.tar" for each in words if isinstance(each, bytes)}
        for data, path in files.items():
            path.write_bytes(data)
        result = await agent.command("load", *(files.get(each, each) for each in words))
        printed = "".join(capsys.readouterr())
        assert result == code, printed
        return printed

    return run


async def pulled(agent, reference, repository=APP) -> bytes | None:
    """The manifest of a tag, or of a manifest's own digest."""
    reference = Digest.of(reference) if isinstance(reference, bytes) else reference
    answer = await agent.send("GET", f"{repository}/manifests/{reference}")
    return answer.body if answer.status == 200 else None


async def listed(agent, tag) -> set[str]:
    return {each["digest"] for each in json.loads(await pulled(agent, tag))["manifests"]}


def digests(*manifests) -> set[str]:
    return {str(Digest.of(each)) for each in manifests}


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


@pytest.mark.slow
async def test_load_images_save_and_remove(tmp_path, capsys):
    archive = tmp_path / "two.tar"
    saved = tmp_path / "saved.tar"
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


@pytest.mark.slow
async def test_load_says_what_to_do(tmp_path, capsys, monkeypatch):
    bare = tmp_path / "bare"
    for path, data in layout({"v1": manifest(BASE)}, BASE, key="org.opencontainers.image.ref.name").items():
        (bare / path).parent.mkdir(parents=True, exist_ok=True)
        (bare / path).write_bytes(data)
    large = tmp_path / "large.tar"
    large.write_bytes(tar(layout({"app:dev": manifest(BASE * 3000)}, BASE * 3000)))
    async with agents(tmp_path, push_bytes_max="1M") as (agent,):
        for arguments, advice in [((large,), "push_bytes_max"), ((tmp_path,), "not an image")]:
            assert await agent.command("load", *arguments) == 1
            assert advice in capsys.readouterr().err
        assert await agent.command("load", bare, "--name", "app:v1") == 0
        assert "this is the only copy" in capsys.readouterr().err
        assert await agent.command("load", bare) == 0
        assert capsys.readouterr().out == f"skvaller.internal/unnamed@{Digest.of(manifest(BASE))}\n"

        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(Pipe(gzip.compress(old_format()))))
        assert await agent.command("load") == 0
        assert json.loads((await agent.send("GET", f"{APP}/tags/list")).body)["tags"] == ["dev", "latest", "v1"]


def test_saving_a_manifest_that_arrives_cut_off_says_so(monkeypatch):
    response = io.BytesIO(manifest(BASE)[:-10])
    monkeypatch.setattr(RegistryClient, "_send", lambda *_: response)
    with pytest.raises(RegistryError, match="try again"):
        RegistryClient("").read("skvaller.internal/app", Kind.MANIFEST, Digest.of(manifest(BASE)))


@pytest.mark.slow
async def test_push_is_off_by_default(tmp_path, capsys):
    async with agents(tmp_path, push=Settings().push) as (agent,):
        assert await agent.command("images") == 0
        assert await agent.command("remove", "app:dev") == 1
        assert "set push = true" in capsys.readouterr().err
        assert (await agent.send("POST", f"{APP}/blobs/uploads/")).status == 405
        assert (await agent.send("GET", "/v2/", token="")).status == 200


@pytest.mark.slow
def test_the_token_command_needs_a_secret_or_the_token(tmp_path):
    def token(**environment):
        command = [sys.executable, "-m", "mirror", "token"]
        environment["SKVALLER_CONFIG"] = str(tmp_path / "none")
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert "--secret-file" in token().stderr
    assert token(SKVALLER_PUSH_TOKEN="skvaller-push-1\r\n").stdout == "skvaller-push-1\n"


@pytest.mark.slow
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


@pytest.mark.slow
async def test_archives_for_other_platforms_are_merged_and_a_new_build_replaces_them(tmp_path, load, capsys):
    vendor = Vendor()
    own = vendor.image(BASE)
    foreign = vendor.image(TOP, FOREIGN)
    rebuilt = vendor.image(b"rebuilt")
    foreign_index = vendor.index(foreign)
    async with agents(tmp_path) as (agent,):
        said = await load(agent, vendor.archive(("app:v1", foreign_index)), vendor.archive(("app:v1", own)))
        assert f"merged with the earlier image for linux/{FOREIGN}" in said
        assert await listed(agent, "v1") == digests(own, foreign)
        assert [await pulled(agent, each) for each in (own, foreign_index)] == [own, foreign_index]
        merged = await pulled(agent, "v1")
        assert await agent.command("images") == 0
        assert f" {OWN},{FOREIGN} " in capsys.readouterr().out

        await load(agent, vendor.archive(("app:v1", own)))
        assert await pulled(agent, "v1") == merged
        assert f"replaced {str(Digest.of(merged))[:19]}" in await load(agent, vendor.archive(("app:v1", rebuilt)))
        assert await pulled(agent, "v1") == rebuilt


@pytest.mark.slow
@pytest.mark.parametrize("is_unnoticed", [False, True], ids=["the agent refuses one", "the agent accepts both"])
async def test_simultaneous_loads_for_two_platforms_are_merged(tmp_path, monkeypatch, is_unnoticed):
    vendor = Vendor()
    both = threading.Barrier(2, timeout=60)
    name_image = loading.name_image
    push = RegistryClient.push_manifest
    images = {tmp_path / "own.tar": vendor.image(BASE), tmp_path / "foreign.tar": vendor.image(TOP, FOREIGN)}
    for path, image in images.items():
        path.write_bytes(vendor.archive(("app:v1", image)))

    def at_the_same_time(client, name, image, earlier):
        if earlier is None:
            both.wait()
        loaded = name_image(client, name, image, earlier)
        if earlier is None and is_unnoticed:
            both.wait()
        return loaded

    monkeypatch.setattr(loading, "name_image", at_the_same_time)
    if is_unnoticed:  # as two agents do that have not heard from each other yet
        monkeypatch.setattr(RegistryClient, "push_manifest", lambda self, name, data, **_: push(self, name, data))
    async with agents(tmp_path) as (agent,):
        assert await asyncio.gather(*(agent.command("load", path) for path in images)) == [0, 0]
        assert await listed(agent, "v1") == digests(*images.values())


@pytest.mark.slow
async def test_an_index_that_the_cluster_refuses_is_trimmed_and_still_merged(tmp_path, load, monkeypatch):
    push = RegistryClient.push_manifest  # without ?partial, the agent refuses the index
    monkeypatch.setattr(RegistryClient, "push_manifest", lambda self, name, data, **_: push(self, name, data))
    vendor = Vendor()
    own = vendor.image(BASE)
    foreign = vendor.image(TOP, FOREIGN)
    entry = ("app:v1", vendor.index(own, foreign, vendor.image(b"never shipped", "riscv64")))
    async with agents(tmp_path) as (agent,):
        said = await load(agent, vendor.archive(entry, without=(TOP, b"never shipped")))
        assert f"a new digest, without the platforms that the archive lacks: linux/{FOREIGN}, linux/riscv64" in said
        await load(agent, vendor.archive(entry, without=(BASE, b"never shipped")))
        assert await listed(agent, "v1") == digests(own, foreign)


@pytest.mark.slow
async def test_a_nodes_export_is_loaded_whole_or_in_part(tmp_path, load):
    vendor = Vendor()
    app, db, tool, unnamed = (vendor.image(each) for each in (b"app", b"db", b"tool", b"unnamed"))
    export = vendor.archive(
        ("docker.io/library/app:v1", app),
        (f"docker.io/library/app@{Digest.of(app)}", app),
        (f"sha256:{'1' * 64}", app),
        (f"quay.io/db@{Digest.of(db)}", db),
        (f"quay.io/db:v2@{Digest.of(tool)}", tool),
        ("tool", tool),
        (f"sha256:{'2' * 64}", unnamed),
    )
    async with agents(tmp_path) as (agent,):
        assert "select one with --image" in await load(agent, export, "--name", "one:v1", code=1)
        assert "there is docker.io/library/app:v1," in await load(agent, export, "--image", "app:v2", code=1)
        await load(agent, export, "--image", "app:v1")
        await load(agent, export, "--image", str(Digest.of(unnamed)), "--name", "found:v1")
        assert list(await agent.images()) == ["skvaller.internal/app:v1", "skvaller.internal/found:v1"]
        assert "loaded by its digest; --name" in await load(agent, export)
        assert await pulled(agent, unnamed, "/v2/skvaller.internal/unnamed") == unnamed
        names = {name.removeprefix("skvaller.internal/") for name in await agent.images()}
        assert names == {
            "app:v1",
            "found:v1",
            f"db@{Digest.of(db)}",
            "db:v2",
            f"db@{Digest.of(tool)}",
            f"app@{Digest.of(app)}",
            "tool:latest",
            f"unnamed@{Digest.of(unnamed)}",
        }


@pytest.mark.slow
async def test_no_image_takes_the_place_of_another_unnoticed(tmp_path, load):
    vendor = Vendor()
    one = vendor.image(BASE)
    other = vendor.image(TOP)
    first = vendor.archive(("ghcr.io/app:v1", one))
    second = vendor.archive(("quay.io/app:v1", other))
    async with agents(tmp_path) as (agent,):
        assert "would both be skvaller.internal/app:v1" in await load(agent, first, second, code=1)
        assert "is damaged; copy or save" in await load(agent, second.replace(TOP, BASE), code=1)
        assert await pulled(agent, "v1") == one
        assert f"replaced {str(Digest.of(one))[:19]}" in await load(agent, second)


@pytest.mark.slow
async def test_a_piped_archive_is_sent_in_chunks_and_serves_a_second_repository(tmp_path, load, monkeypatch):
    vendor = Vendor()
    layer = random.Random(3).randbytes(100_000)
    image = vendor.image(layer)
    monkeypatch.setattr(client, "CHUNK_BYTES", 30_000)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(Pipe(vendor.archive(("db:v1", image), ("app:v1", image)))))
    async with agents(tmp_path) as (agent,):
        await load(agent)
        assert (await agent.send("GET", f"{APP}/blobs/{Digest.of(layer)}")).body == layer


@pytest.mark.slow
async def test_load_prints_a_name_that_works_without_containerd(tmp_path, load):
    async with agents(tmp_path) as (agent,):
        name = f"localhost:{agent.settings.client_port}/skvaller.internal/app:dev"
        said = await load(agent, old_format())
        assert f"classic image store, use a name like {name}" in said
        assert "the digest is new" in said
        installed.SETTINGS_FILE.touch()
        assert (await load(agent, old_format())).startswith(f"{name}@sha256:")


@pytest.mark.slow
@pytest.mark.parametrize("is_installed", [False, True])
async def test_load_prefetches_each_build_under_the_name_that_it_prints(tmp_path, load, is_installed):
    vendor = Vendor()
    if is_installed:
        installed.SETTINGS_FILE.touch()
    async with agents(tmp_path, 2, prefetch_disk_percent_max=100) as (agent, _):
        for layer in (BASE, TOP):
            said = await load(agent, vendor.archive(("app:dev", vendor.image(layer))), "--prefetch")
            assert "2 of 2 nodes have it; 2 fetched it" in said
        rollouts = json.loads((await agent.send("GET", "/-/prefetch?rollouts")).body)["rollouts"]
        assert rollouts[0]["images"] == [said.partition("@")[0]]


def test_images_says_what_is_wrong():
    image = {"name": "app:v1", "digest": "sha256:1", "size": 1, "holders": [], "copies_wanted": 2, "pushed_at": 0}
    image |= {"expires_at": 5, "lost": True, "declined": {"n1": "not enough free space"}}
    view = {"images": [image], "now": 9, "bytes": 0, "bytes_max": 0, "problem": "push_dir is read-only"}
    _, row, lost, declined, _, problem = image_lines(view)
    assert row.split()[-3:] == ["?", "when", "unused"]
    assert lost.startswith("app:v1 is lost")
    assert declined == "n1 cannot take a copy of app:v1: not enough free space"
    assert problem.endswith("push_dir is read-only")


@pytest.mark.slow
async def test_an_index_keeps_its_digest_and_gets_its_platforms_from_several_archives(tmp_path, load, capsys):
    vendor = Vendor()
    own = vendor.image(BASE)
    foreign = vendor.image(TOP, FOREIGN)
    root = vendor.index(own, foreign)
    saved = tmp_path / "saved.tar"
    async with agents(tmp_path) as (agent,):
        said = await load(agent, vendor.archive(("app:v1", root), without=(BASE,)))
        assert f"warning: no node can run it: it is for linux/{FOREIGN}, not for linux/{OWN}" in said
        assert [await pulled(agent, each) for each in ("v1", root, own, foreign)] == [root, root, None, foreign]

        assert await agent.command("save", "app:v1", "-o", saved) == 0
        assert f"saved without linux/{OWN}" in capsys.readouterr().err
        ((image, _),) = read(saved.read_bytes())
        assert list(image.manifests.values()) == [foreign, root]

        assert "warning" not in await load(agent, vendor.archive(("app:v1", root), without=(TOP,)))
        assert [await pulled(agent, each) for each in ("v1", own, foreign)] == [root, own, foreign]


@pytest.mark.slow
async def test_referrers_are_loaded_saved_and_removed_with_their_subject(tmp_path, load):
    vendor = Vendor()
    own = vendor.image(BASE)
    root = vendor.index(own)
    saved = tmp_path / "saved.tar"
    sbom = vendor.artifact(b"sbom", own)
    cosign = vendor.artifact(b"signature")
    signature = vendor.artifact(b"signature of the sbom", sbom)
    tag = f"sha256-{Digest.of(root).hex}.sig"
    archive = vendor.archive(({REFERENCE: "v1"}, root), ({}, signature), ({}, sbom), ({REFERENCE: tag}, cosign))
    async with agents(tmp_path) as (agent,):
        assert "with 3 referrers" in await load(agent, archive, "--name", "first:v1")
        assert await agent.command("save", "first:v1", "-o", saved) == 0
        assert await agent.command("remove", "first:v1") == 0
        assert await agent.images() == {}

        await load(agent, saved, "--name", "app:v1")
        assert [await pulled(agent, each) for each in ("v1", tag)] == [root, cosign]
        for subject, referrer in ((own, sbom), (sbom, signature)):
            answer = await agent.send("GET", f"{APP}/referrers/{Digest.of(subject)}")
            assert {each["digest"] for each in json.loads(answer.body)["manifests"]} == digests(referrer)
        assert await agent.command("remove", "--repository", "app") == 0
        assert await agent.images() == {}


@pytest.mark.slow
async def test_a_build_that_no_node_can_run_is_merged_with_a_warning(tmp_path, load):
    vendor = Vendor()
    own, foreign = (vendor.archive(("app:dev", vendor.image(*each))) for each in ((BASE, OWN), (TOP, FOREIGN)))
    async with agents(tmp_path, 1) as (agent,):
        assert "warning" not in await load(agent, own)
        assert f"still pull the earlier image. To replace that, build with --platform linux/{OWN}" in await load(
            agent, foreign
        )
        assert "warning" not in await load(agent, own)


@pytest.mark.slow
async def test_the_push_token_prefetches_pushed_images_and_no_others(tmp_path, capsys, monkeypatch):
    vendor = Vendor()
    (archive := tmp_path / "app.tar").write_bytes(vendor.archive(("app:dev", vendor.image(BASE))))
    async with agents(tmp_path, 1) as (agent,):
        monkeypatch.setenv("SKVALLER_PUSH_TOKEN", agent.token)
        assert await asyncio.to_thread(run, ["load", "-i", str(archive), "--prefetch", "--agent", agent.url]) == 0
        assert "1 of 1 nodes have it" in capsys.readouterr().err
        assert (
            await agent.command(
                "prefetch", "skvaller.internal/app:dev", f"127.0.0.1:{agent.settings.peer_port}/other:v1"
            )
            == 1
        )
        monkeypatch.setenv("SKVALLER_PUSH_TOKEN", f"{agent.token}0")
        assert await agent.command("prefetch", "skvaller.internal/app:dev") == 1
        assert capsys.readouterr().err.count("requires the cluster secret") == 2


@pytest.mark.slow
async def test_one_pattern_saves_all_that_a_new_cluster_needs(tmp_path, load):
    vendor = Vendor()
    backup = tmp_path / "backup.tar"
    app = vendor.image(BASE)
    other = vendor.image(TOP)
    archive = vendor.archive(
        ("app:dev", app),
        ({}, vendor.artifact(b"sbom", app)),
        (f"app:sha256-{Digest.of(app).hex}.sig", vendor.artifact(b"signature")),
        ("vendor.test/db:1", other),
        (f"pinned@{Digest.of(other)}", other),
    )
    found = []
    for cluster in (tmp_path / "old", tmp_path / "new"):
        cluster.mkdir()
        async with agents(cluster, 1, push_registries="vendor.test") as (agent,):
            assert await agent.command("save", "*", "-o", backup) == 1, "an empty archive would replace the backup"
            await load(agent, backup if found else archive)
            found.append({name: each["digest"] for name, each in (await agent.images()).items()})
            assert await agent.command("save", "*", "-o", backup) == 0
    assert found[0] == found[1]
    assert len(found[0]) == 5


@pytest.mark.slow
async def test_save_writes_where_a_link_leads_and_keeps_the_mode(tmp_path, load):
    private = tmp_path / "private.tar"
    link = tmp_path / "link"
    stdout = tmp_path / "stdout"
    private.touch()
    private.chmod(0o640)
    link.symlink_to(private.name)
    async with agents(tmp_path, 1) as (agent,):
        await load(agent, tar(TWO))
        with (tmp_path / "redirected").open("w+b") as redirected:
            stdout.symlink_to(f"/proc/self/fd/{redirected.fileno()}")
            for output in (link, stdout):
                assert await agent.command("save", "app:dev", "-o", output) == 0
                assert output.is_symlink()
            assert redirected.read() == private.read_bytes() != b""
    assert private.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("fault", ["none", "empty index", "omitted", "wrong order"])
def test_an_archive_of_docker_25_gives_the_image_that_docker_loads(fault):
    config = json.dumps({"rootfs": {"diff_ids": [str(Digest.of(each)) for each in (BASE, TOP)]}}).encode()
    listed = manifest(*((TOP, BASE) if fault == "wrong order" else (BASE, TOP)), config=descriptor(config))
    files = layout({"app:dev": manifest(BASE) if fault == "omitted" else listed}, config, BASE, TOP)
    first, *layers = (f"blobs/sha256/{Digest.of(each).hex}" for each in (config, BASE, TOP))
    files["manifest.json"] = json.dumps([{"Config": first, "RepoTags": None, "Layers": layers}]).encode()
    if fault == "empty index":
        files["index.json"] = b'{"schemaVersion":2,"manifests":null}'
    *others, (image, _) = read(tar(files))
    assert len(others) == (fault == "omitted")
    assert [each["digest"] for each in json.loads(image.manifests[image.root])["layers"]] == json.loads(config)[
        "rootfs"
    ]["diff_ids"]
    assert image.has_own_digest == (fault == "none")


@pytest.mark.slow
async def test_a_digest_that_an_archive_names_outlives_its_tag_also_after_a_merge(tmp_path, load):
    vendor = Vendor()
    pinned = vendor.image(b"pinned")
    other = vendor.image(b"other", FOREIGN)
    async with agents(tmp_path) as (agent,):
        await load(agent, vendor.archive(("app:v1", pinned), (f"app@{Digest.of(pinned)}", pinned)))
        await load(agent, vendor.archive(("app:v1", other)))
        assert await agent.command("remove", "app:v1") == 0
        assert list(await agent.images()) == [f"skvaller.internal/app@{Digest.of(pinned)}"]


async def test_the_agent_describes_no_more_images_for_a_name_if_the_cluster_has_more(tmp_path, load, monkeypatch):
    vendor = Vendor()
    described = []
    view = PushService._view
    image = vendor.image(BASE)
    monkeypatch.setattr(PushService, "_view", lambda *given: described.append(len(rows := view(*given))) or rows)
    async with agents(tmp_path) as (agent,):
        await load(agent, vendor.archive(*((f"app:{each}", image) for each in range(3))))
        assert max(described) == 1
        assert len(await agent.images()) == 3


async def test_a_tag_is_merged_through_an_agent_that_returns_the_whole_list(tmp_path, load, monkeypatch):
    monkeypatch.setattr("mirror.push.service._queried_name", lambda _query: None)
    vendor = Vendor()
    own = vendor.image(BASE)
    foreign = vendor.image(TOP, FOREIGN)
    async with agents(tmp_path) as (agent,):
        await load(agent, vendor.archive(("app:a", foreign), ("app:v1", own)))
        await load(agent, vendor.archive(("app:v1", foreign)))
        assert await listed(agent, "v1") == digests(own, foreign)


@pytest.mark.parametrize("excess", ["names", "referrers", "pinned digests", "blobs", "characters"])
async def test_an_archive_past_a_limit_is_refused_before_anything_is_sent(excess, tmp_path, load, monkeypatch):
    monkeypatch.setattr(loading, "IMAGES_MAX", 3)
    monkeypatch.setattr(loading, "OBJECTS_MAX", 4)
    vendor = Vendor()
    first = vendor.image(BASE)
    image = vendor.image(TOP)
    last = {
        "names": [("app:2", image), ("app:3", image)],
        "referrers": [("app:2", image), ({}, vendor.artifact(b"sbom", first))],
        "pinned digests": [(f"app:2@{Digest.of(image)}", image)],
        "blobs": [("app:2", vendor.index(first, image))],
        "characters": [(f"{'a' * 200}:{'b' * 100}", image)],
    }[excess]
    async with agents(tmp_path) as (agent,):
        await agent.push("earlier", b"layer")
        before = agent.files("blobs"), (await agent.images()).keys()
        assert "the limit" in await load(agent, vendor.archive(("app:1", first), *last), code=1)
        assert (agent.files("blobs"), (await agent.images()).keys()) == before


async def test_a_cluster_at_the_limit_on_names_still_takes_new_images_for_them(tmp_path, load, monkeypatch):
    monkeypatch.setattr(loading, "IMAGES_MAX", 1)
    vendor = Vendor()
    old = vendor.image(BASE)
    new = vendor.image(TOP)
    async with agents(tmp_path) as (agent,):
        await load(agent, vendor.archive(("app:v1", old)), vendor.archive(("app:v2", old)), code=1)
        await load(agent, vendor.archive(("app:v1", new)))
        assert [await pulled(agent, each) for each in ("v1", "v2")] == [new, None]


async def test_the_work_before_a_refusal_is_linear_in_the_names_of_an_image(tmp_path, load, monkeypatch):
    monkeypatch.setattr(loading, "IMAGES_MAX", 3)
    vendor = Vendor()
    image = vendor.image(BASE)
    parse = Mock(wraps=cluster_name)
    monkeypatch.setattr("mirror.commands.load.cluster_name", parse)
    counts = []
    async with agents(tmp_path) as (agent,):
        for count in (20, 40):
            parse.reset_mock()
            names = [(f"app{number}:v1@{Digest.of(image)}", image) for number in range(count)]
            assert "the limit" in await load(agent, vendor.archive(*names), code=1)
            counts.append(parse.call_count)
    assert 0 < counts[1] <= 2 * counts[0]


async def test_each_referrer_is_parsed_once_before_a_refusal(tmp_path, load, monkeypatch):
    monkeypatch.setattr(loading, "IMAGES_MAX", 3)
    parse = Mock(wraps=loading._references)
    monkeypatch.setattr(loading, "_references", parse)
    vendor = Vendor()
    image = vendor.image(BASE)
    names = [(f"app:v{number}", image) for number in range(10)]
    referrers = [({}, vendor.artifact(b"%d" % number, image)) for number in range(5)]
    async with agents(tmp_path) as (agent,):
        assert "15 pushed images" in await load(agent, vendor.archive(*names, *referrers), code=1)
    assert parse.call_count == len(referrers)
