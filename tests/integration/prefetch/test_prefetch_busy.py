"""Staging beside the pulls of pods, with a real containerd whose gzip waits until the test lets it go on."""

import asyncio
import os
import random
import time
from contextlib import AsyncExitStack

import pytest

from mirror.commands.demo.image_builder import build_image
from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest
from mirror.prefetch import layer_unpacking, staging
from mirror.prefetch.own_client import OwnClient
from mirror.stores.containerd import client
from tests.integration.agents import all_see, start_agents
from tests.integration.prefetch.progress import staged
from tests.integration.prefetch.staging import snapshots, stager_of
from tests.lab import Image, PullError
from tests.lab.images import HERE
from tests.lab.pods import create_container, pod, publish_pause
from tests.waiting import until

pytestmark = pytest.mark.timeout(300)
JOB_PAUSE_S = 2.5
"""Between two jobs of the busy node."""


class Gzip:
    """The program with which a node's containerd decompresses. Each run waits while `blocked` exists."""

    def __init__(self, node):
        self._node = node
        self._runs, self.blocked = node.directory / "gzip-runs", node.directory / "gzip-blocked"
        self._runs.touch()

    async def install(self):
        node, programs = self._node, self._node.directory / "bin"
        programs.mkdir()
        script = f"#!/bin/sh\necho >> {self._runs}\nwhile [ -e {self.blocked} ]; do sleep 0.1; done\nexec gzip -dc\n"
        for name in ("unpigz", "igzip"):
            (programs / name).write_text(script)
            (programs / name).chmod(0o755)
        await node.containerd.stop()
        command, path = ["containerd", "-c", node.directory / "config.toml"], f"{programs}:{os.environ['PATH']}"
        node.containerd = node.process("containerd", command, {"PATH": path})
        await node.start()
        return self

    def block(self):
        """Also count the runs from zero."""
        self._runs.write_text("")
        self.blocked.touch()

    @property
    def runs(self):
        return len(self._runs.read_text())


async def publish_compressed(lab, registry, tag, layers):
    """The images of `Registry.publish` are not compressed, so the test's gzip does not delay them."""
    layout, chance = lab.directory / "compressed", random.Random(tag)
    files = [[(f"file{number}", chance.randbytes(200_000))] for number in range(layers)]
    root = build_image(layout, tag, {HERE: files}, gzip_level=1)
    await registry.push(layout, tag, f"lib/app:{tag}")
    return Image(f"{registry.name}/lib/app:{tag}", root, layout)


async def test_a_follower_keeps_its_work_when_pods_pull_and_follows_no_foreign_digest(lab):
    registry = await lab.add_registry()
    first, busy = nodes = await lab.add_nodes(2)
    gzip = await Gzip(busy).install()
    await publish_pause(registry, lab.directory / "pause")
    names = ("lib/app:1.0", "lib/job:1", "system/dns:1", "tenant/own:1")
    old, job, system, foreign = [await registry.publish(name, [1000]) for name in names]
    new, newer = [await publish_compressed(lab, registry, tag, 3) for tag in ("1.1", "1.2")]
    async with AsyncExitStack() as stack:
        for node in nodes:
            made = await stack.enter_async_context(pod(node, "app"))
            for name in (old.name, system.pinned):
                await node.pull(name)
                await create_container(node, made, name)
        agents = await start_agents(nodes, registry, extra=("--prefetch-rollouts", "true"))
        follower, jobs = agents[1], []

        async def run_jobs():
            while True:
                jobs.append(await busy.pull(job.name))
                await busy.remove(job.name)
                await asyncio.sleep(JOB_PAUSE_S)

        gzip.block()
        running = asyncio.create_task(run_jobs())
        try:
            await first.pull(new.name)
            await until(lambda: gzip.runs)
            before = len(jobs)
            await until(lambda: len(jobs) > before + 1)  # they do not wait for the layer
            gzip.blocked.unlink()
            assert await until(lambda: staged(busy)) == [new.pinned]
            assert not running.done()
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        assert await follower.metric("skvaller_prefetch_pauses_total") > 0
        assert gzip.runs == 3, "the jobs cost no layer"

        gzip.block()
        await first.pull(newer.name)
        await until(lambda: gzip.runs)
        pulling = asyncio.create_task(busy.pull(newer.name))
        await until(lambda: f"{newer.pinned}: prefetching gives way" in follower.process.log())
        await asyncio.sleep(1)  # a pull that is not held would have begun its own copy of the layer by now
        gzip.blocked.unlink()
        await pulling
        assert gzip.runs == 3, "the pod waited for the first layer, and its pull unpacked the other two"

        await first.pull(foreign.name)
        await all_see(agents, foreign.objects(), first.name)
        disguised = f"{registry.name}/system/dns@{foreign.root.digest}"
        with pytest.raises(PullError, match="not found"):
            await busy.pull(disguised)
        assert "a rollout of" not in agents[0].process.log()


async def test_layers_are_unpacked_while_others_arrive_and_a_pull_waits_for_one_unless_it_stalls(lab, monkeypatch):
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    gzip = await Gzip(node).install()
    image, stalling = [await publish_compressed(lab, registry, tag, 2) for tag in ("1.1", "1.2")]
    lower, upper = image.layers()
    gzip.block()

    async def withhold_the_upper_layer(request):
        if request.reference == upper:
            await asyncio.Event().wait()

    stager = staging.RuntimeStager(
        node.socket, None, OwnClient(registry.url, "own key", None, withhold_the_upper_layer), "k8s.io", None
    )
    async with client.connect(node.socket) as containerd, asyncio.TaskGroup() as tasks:
        monkeypatch.setattr(layer_unpacking, "STALL_S", 600.0)
        job = tasks.create_task(stager.pull(image.pinned, None))
        await until(lambda: gzip.runs)
        (lease,) = (await containerd.leases("k8s.io")).values()
        assert staging.expiry(lease) <= time.time() + staging.STAGED_S
        stager.control.awaited.set()
        (config,) = image.objects() - {image.root.digest, lower, upper}

        async def locked():
            return f"config-{config}" in await node.ctr("content", "active")

        await until(locked)
        pulling = tasks.create_task(node.pull(image.name))  # from the registry, so no agent holds its request
        await until(lambda: any(each.path.endswith("/manifests/1.1") for each in registry.exchanges))
        await asyncio.sleep(1)
        assert gzip.runs == 1
        gzip.blocked.unlink()
        await stager.control.idle.wait()
        job.cancel()
        await pulling
        assert gzip.runs == 2
        labels = await containerd.content_labels("k8s.io", lower)
        assert Digest.parse(labels["containerd.io/uncompressed"]) != lower

    gzip.block()
    monkeypatch.setattr(layer_unpacking, "STALL_S", 0.2)
    stager = stager_of(node, registry)
    stager.control.awaited.set()
    with pytest.raises(UnavailableError, match="unpacked nothing"):
        await stager.pull(stalling.pinned, None)
    gzip.blocked.unlink()
    await node.pull(stalling.name)
    assert len(await snapshots(node)) == 4
