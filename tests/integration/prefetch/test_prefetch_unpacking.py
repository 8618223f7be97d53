"""What prefetching does to a real containerd: snapshots, leases and disks. Its client asks the registry directly."""

import asyncio
import hashlib
import json
import random
import time
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from mirror.commands.demo.image_builder import build_image
from mirror.core.oci import parse_image_name
from mirror.prefetch import staging
from mirror.prefetch.disk_usage import percent_used
from mirror.prefetch.in_use import ImagesInUse
from mirror.prefetch.jobs import JobRequest, Source
from mirror.prefetch.own_client import OwnClient
from mirror.prefetch.pullers import PullFailedError
from mirror.prefetch.runtime_puller import RuntimePuller, lease_name
from mirror.stores.containerd import client, unpacking
from tests.integration.prefetch.progress import WITHIN_S, has, leases, staged
from tests.integration.prefetch.staging import snapshots, stager_of
from tests.lab.images import HERE, build
from tests.lab.process import run
from tests.unit.prefetch.worker_scene import Scene
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab

pytestmark = pytest.mark.timeout(300)
MEGABYTE = 1_000_000


def puller_of(node, registry, namespace="k8s.io"):
    return RuntimePuller(
        node.socket, None, OwnClient(registry.url, "own key", None, before=None), lambda: None, namespace
    )


async def is_empty(node):
    return not node.content() and not list(node.directory.glob("root/*.overlayfs/snapshots/*"))


def rewrite(layout, change):
    """Replace the only image of a layout with the result of `change(manifest, read, put)`. Returns its digest."""
    blobs, index = layout / "blobs" / "sha256", json.loads((layout / "index.json").read_bytes())

    def read(descriptor):
        return json.loads((blobs / descriptor["digest"].removeprefix("sha256:")).read_bytes())

    def put(document):
        data = json.dumps(document).encode()
        (blobs / hashlib.sha256(data).hexdigest()).write_bytes(data)
        return {"digest": f"sha256:{hashlib.sha256(data).hexdigest()}", "size": len(data)}

    (entry,) = index["manifests"]
    entry.update(put(change(read(entry), read, put)))
    (layout / "index.json").write_text(json.dumps(index))
    return entry["digest"]


@pytest.mark.both_containerds
async def test_a_staged_image_stays_while_it_is_needed_and_leaves_nothing_behind(lab: Lab, monkeypatch) -> None:
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    image = await registry.publish("lib/app:v1", [1000, 2000], [HERE, "s390x"])
    verdict = SimpleNamespace(needed=True)
    stager = stager_of(node, registry, lambda _image: verdict.needed)

    async def ends_at():
        async with client.connect(node.socket) as containerd:
            (labels,) = (await containerd.leases("k8s.io")).values()
        return staging.expiry(labels)

    async with client.connect(node.socket) as containerd:  # an attempt of long ago has left the lowest layer
        lease, lowest = lease_name(image.pinned), next(iter(image.layers()))
        await containerd.create_passing_lease("k8s.io", lease, {}, time.time() + 600)
        async with OwnClient(registry.url, "own key", None, before=None).connect(
            parse_image_name(image.name)[0], None
        ) as agent:
            new = client.NewContent("layer", lowest, image.layers()[lowest], {})
            await containerd.write("k8s.io", lease, new, partial(agent.read, lowest))
    async with unpacking.connect(node.socket, "k8s.io") as unpacker:  # and it crashed while it unpacked that layer
        prepare = unpacking.api.PrepareRequest(snapshotter="overlayfs", key=f"{unpacking._EXTRACT}crashed")
        await unpacker._call("snapshots.v1.Snapshots/Prepare", prepare, unpacking.api.PrepareResponse, lease)
    await stager.pull(image.pinned, None)
    assert registry.requests_for(lowest) == 1
    assert await stager.has(image.pinned)
    assert not await node.images()
    before = await ends_at()
    monkeypatch.setattr(staging, "STAGED_S", 3 * staging.STAGED_S)
    assert await stager.expire(disk_full=False)
    assert await ends_at() > before + 3600, "it was renewed"
    await node.collect_garbage()
    assert len(await snapshots(node)) == 2
    assert "crashed" not in await node.ctr("snapshots", "ls")
    assert node.content() == image.objects()
    for verdict.needed, lifetime_s, disk_full in [(False, 3600, False), (True, 3600, True), (None, 1, False)]:
        monkeypatch.setattr(staging, "STAGED_S", lifetime_s)
        if not await stager.has(image.pinned):
            await stager.pull(image.pinned, None)
        if lifetime_s == 1:
            await asyncio.sleep(1)
            await node.collect_garbage()
            assert await is_empty(node), "it expires without an agent too"
        assert not await stager.expire(disk_full=disk_full)
        assert await is_empty(node)


async def test_a_forged_layer_is_not_unpacked_and_an_entry_that_is_no_layer_is_only_downloaded(lab: Lab) -> None:
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    layout = lab.directory / "forged"
    build(layout, "v1", "forged", [1000], [HERE])

    def forge(manifest, read, put):
        config = read(manifest["config"])
        config["rootfs"]["diff_ids"] = [f"sha256:{'a' * 64}"]
        return manifest | {"config": manifest["config"] | put(config)}

    digest = rewrite(layout, forge)
    await registry.push(layout, "v1", "lib/forged:v1")
    with pytest.raises(PullFailedError, match="does not match"):
        await stager_of(node, registry).pull(f"registry.test/lib/forged@{digest}", None)
    assert await is_empty(node)

    layout = lab.directory / "attested"
    build(layout, "v1", "attested", [1000, 2000], [HERE])
    statement = {"mediaType": "application/vnd.in-toto+json"}

    def attest(manifest, _read, put):
        statement.update(put({"predicate": {}}))
        return manifest | {"layers": [manifest["layers"][0], statement, manifest["layers"][1]]}

    digest = rewrite(layout, attest)
    await registry.push(layout, "v1", "lib/attested:v1")
    await stager_of(node, registry).pull(f"registry.test/lib/attested@{digest}", None)
    assert len(await snapshots(node)) == 2
    assert statement["digest"] in map(str, node.content())


async def test_only_the_variant_that_containerd_uses_is_fetched(lab: Lab) -> None:
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    layout = lab.directory / "variants"
    build(layout, "v1", "variants", [MEGABYTE], ["s390x", HERE])

    def put_a_better_processor_first(index, _read, _put):
        other = next(each for each in index["manifests"] if each["platform"]["architecture"] != HERE)
        other["platform"] = {"os": "linux", "architecture": HERE, "variant": "v3" if HERE == "amd64" else "v9"}
        return index | {"manifests": sorted(index["manifests"], key=lambda each: each is not other)}

    rewrite(layout, put_a_better_processor_first)
    await registry.push(layout, "v1", "lib/app:v1")
    await puller_of(node, registry).pull("registry.test/lib/app:v1", None)
    assert await has(node, "registry.test/lib/app:v1")
    assert MEGABYTE < registry.bytes_sent() < 1.1 * MEGABYTE

    def name_no_platform(index, _read, _put):
        entry = index["manifests"][-1]
        return index | {"manifests": [{key: entry[key] for key in ("mediaType", "digest", "size")}]}

    digest = rewrite(layout, name_no_platform)
    await registry.push(layout, "v1", "lib/app:v2")
    await stager_of(node, registry).pull(f"registry.test/lib/app@{digest}", None)
    assert await staged(node) == [f"registry.test/lib/app@{digest}"]


async def test_a_snapshotter_that_is_only_installed_changes_nothing(lab: Lab) -> None:
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    with (node.directory / "config.toml").open("a") as config:
        config.write(f'[proxy_plugins.stargz]\ntype = "snapshot"\naddress = "{node.directory}/none.sock"\n')
    await node.containerd.restart()
    await node.ready()
    image = await registry.publish("lib/app:v1", [1000, 2000, 3000])
    before_the_pull = set()
    own = OwnClient(registry.url, "own key", None, before=None)
    await RuntimePuller(node.socket, None, own, lambda: before_the_pull.update(node.content())).pull(image.name, None)
    assert before_the_pull == image.objects(), "containerd's own pull would fetch three layers at a time"


async def test_an_image_is_unpacked_for_the_snapshotter_that_the_containers_of_its_repository_use(lab: Lab) -> None:
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    old, pulled, new = [await registry.publish(f"lib/app:v{number}", [1000]) for number in (1, 2, 3)]
    await node.pull(old.name)
    await node.ctr("containers", "create", "--snapshotter", "native", old.name, "of-another-handler", "/app")
    await puller_of(node, registry).pull(pulled.name, None)
    await node.collect_garbage()
    assert [len(await snapshots(node, each)) for each in ("overlayfs", "native")] == [2, 2]
    await stager_of(node, registry).pull(new.pinned, None)
    assert [len(await snapshots(node, each)) for each in ("overlayfs", "native")] == [2, 3]


@pytest.mark.both_containerds
async def test_ctr_finds_an_image_prefetched_into_its_namespace_and_its_containers_are_reported(lab: Lab) -> None:
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    image = await registry.publish("lib/app:v1", [1000, 2000], [HERE, "s390x"])
    puller = puller_of(node, registry, "default")
    assert not await puller.has(image.name)
    await puller.pull(image.name, None)
    await node.collect_garbage()
    assert await puller.has(image.name)
    assert node.content() == image.objects()
    assert len(await snapshots(node, namespace="default")) == 2
    await node.ctr("containers", "create", image.name, "one", "/app", containerd_namespace="default")
    reports = asyncio.Queue()
    watching = asyncio.create_task(
        ImagesInUse(
            node.socket,
            SimpleNamespace(used=reports.put_nowait, finished=lambda _uses: None),
            lambda _here: None,
            "default",
        ).run()
    )
    try:
        (use,) = await asyncio.wait_for(reports.get(), WITHIN_S)
    finally:
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)
    assert (use.image, use.digest) == (image.name, image.root.digest)


@asynccontextmanager
async def tmpfs(directory, megabytes):
    directory.mkdir(exist_ok=True)
    await run("mount", "-t", "tmpfs", "-o", f"size={megabytes * MEGABYTE}", "tmpfs", directory)
    try:
        yield directory
    finally:
        await run("umount", "--lazy", directory)


@asynccontextmanager
async def own_disk_for_snapshots(node, megabytes):
    await node.containerd.stop()
    async with tmpfs(node.directory / "root" / "io.containerd.snapshotter.v1.overlayfs", megabytes) as disk:
        await node.start()
        yield disk
        await node.containerd.stop()


async def test_the_disk_of_the_snapshots_is_not_filled_beyond_the_limit(lab: Lab, tmp_path) -> None:
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    layout, chance = lab.directory / "inflating", random.Random(1)
    files = ((str(number), chance.randbytes(10_000) + bytes(990_000)) for number in range(380))
    await asyncio.to_thread(build_image, layout, "v1", {HERE: [files]})
    await registry.push(layout, "v1", "lib/inflating:v1")
    small = await registry.publish("lib/small:v1", [1000])
    scene = Scene(tmp_path)
    scene.limits.prefetch_disk_percent_max = 75
    # The machine's own disk may be fuller than the limit, so the content counts as being on another empty one.
    async with own_disk_for_snapshots(node, 400) as disk, tmpfs(tmp_path / "content", 100) as content:
        scene.images = RuntimePuller(
            node.socket, content, OwnClient(registry.url, "own key", None, before=None), lambda: None
        )
        async with scene.working():
            scene.wishes.add(JobRequest("registry.test/lib/inflating:v1", Source.COMMAND))
            peak = 0.0
            async with asyncio.timeout(WITHIN_S):
                while not scene.counted.results or await leases(node):
                    peak = max(peak, percent_used(disk))
                    await asyncio.sleep(0.01)
            assert scene.counted.results == ["disk"], "a layer that unpacks to 100 times its size is stopped"
            assert peak < 85, "a kubelet would delete images"

            async def freed():
                return percent_used(disk) < 5

            await until(freed, WITHIN_S)
            await run("fallocate", "--length", str(320 * MEGABYTE), disk / "of-containers")
            scene.wishes.add(JobRequest(small.name, Source.COMMAND))
            assert "is 80 % full" in (await scene.ended(small.name)).reason
