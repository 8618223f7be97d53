"""Real agents and containerds age on small disks without any operator's command, and then their registry fails.

The test plays the scheduler, the job that lists the workloads, and an image cleaner. Only the agents' timers are
shortened. `tests.simulation.test_ageing` runs more seeds, with the real timers.
"""

import asyncio
import random
import re
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from mirror.admin.coverage.totals import is_servable
from tests.integration.agents import ROUTER_PORT, Agent, all_joined
from tests.integration.impatient import IMPATIENT
from tests.lab.api.pods_pb2 import Done, PodRequest
from tests.lab.credential_provider import CredentialProvider
from tests.lab.disk import fill_disk, mount_disk, used_percent
from tests.lab.hosted_registry import LOGIN
from tests.lab.pods import create_container, pod, publish_pause
from tests.lab.registry import Login
from tests.support.workload_lists import write_list
from tests.waiting import until

MB = 1_000_000
DISK_BYTES = 300 * MB
USED_PERCENT, EVICTION_PERCENT = 60, 85
FREE_BYTES = DISK_BYTES * (EVICTION_PERCENT - USED_PERCENT) // 100
REPAIR_S_MAX = 300


class Life:
    """A lasting node and a worker. The workloads are a service with two earlier revisions, and two jobs."""

    def __init__(self, lab, registries, machines, pods, seed):
        self.registries, self.unused, self.pods, self.rng = registries, list(machines), pods, random.Random(seed)
        self.file = lab.directory / "workloads.json"
        self.seeds = ",".join(f"{each.address}:{ROUTER_PORT}" for each in machines)
        provider = CredentialProvider(lab.directory / "provider", {registries[1].name: LOGIN})
        self.flags = (
            f"--prefetch-copies-nodes={','.join(each.name for each in machines[::2])}",
            *("--prefetch-copies=2", f"--prefetch-workloads-file={self.file}", "--containerd-pin-bytes-max=10%"),
            *(f"--prefetch-provider={provider.path}", f"--prefetch-provider-images={registries[1].name}"),
        )
        self.agents, self.all_agents, self.releases, self.jobs, self.previews = [], [], [], {}, []
        self.worker = self.pod = self.container = None

    @property
    def listed(self):
        return [*self.releases[-3:], *self.jobs.values()]

    async def add(self, *flags):
        node = self.unused.pop(0)
        await mount_disk(node.root, DISK_BYTES)
        fill_disk(node.root, USED_PERCENT)
        node.environment |= {"KUBERNETES_SERVICE_HOST": node.address}
        node.configure(discard_unpacked_layers=self.rng.random() < 0.5)
        await node.start()
        agent = Agent(node, self.seeds, self.registries, (*self.flags, *flags), within=IMPATIENT)
        await agent.start(REPAIR_S_MAX)
        await agent.configure_containerd()
        self.agents.append(agent)
        self.all_agents.append(agent)
        await all_joined(self.agents, REPAIR_S_MAX)
        return node

    async def add_worker(self):
        self.worker = await self.add()
        self.pod = await self.pods.enter_async_context(pod(self.worker, "pod"))
        self.container = await self.run(self.releases[-1]) if self.releases else None

    async def build(self, name, size):
        return await self.rng.choice(self.registries).publish(name, [size + self.rng.randrange(MB)])

    async def run(self, image):
        await self.worker.pull(image.name, auth=LOGIN)
        return await create_container(self.worker, self.pod, image.name)

    async def end(self, container):
        await self.worker.cri("RemoveContainer", PodRequest(pod_sandbox_id=container), Done, service="RuntimeService")

    async def release(self):
        self.releases.append(await self.build(f"team/app:v{len(self.releases)}", 12 * MB))
        old, self.container = self.container, await self.run(self.releases[-1])
        if old:
            await self.end(old)
        current = [each.name for each in (self.releases[-1], *self.jobs.values())]
        write_list(self.file, current, [each.name for each in self.releases[-3:-1]])

    async def job(self):
        self.jobs["backup"] = await self.registries[1].publish("team/backup:latest", [self.rng.randrange(MB)])
        await self.end(await self.run(self.jobs["backup"]))

    async def preview(self):
        self.previews.append(await self.build(f"team/app:preview-{len(self.previews)}", MB))
        await self.end(await self.run(self.previews[-1]))

    async def clean(self):
        images = await self.worker.images()
        kept = {digest for name, digest in images.items() if name == self.releases[-1].name or "pause" in name}
        if unused := {each for name, digest in images.items() if digest not in kept for each in (name, digest)}:
            await self.worker.ctr("images", "rm", "--sync", *unused)

    async def restart(self):
        for agent in self.agents:
            await agent.process.stop()
        await asyncio.gather(*(each.start(REPAIR_S_MAX) for each in self.agents))

    async def replace_slowly(self):
        for add in (self.add, self.add_worker):
            await add()
            await self.agents.pop(0).process.stop()
            await self.repairs()

    async def replace_at_once(self):
        while self.agents:
            await self.agents.pop().process.stop()
        await self.add()
        await self.add_worker()

    async def repairs(self):
        """Wait until the newest lasting node has all listed images."""
        lasting = self.all_agents[::2][-1].node
        await until(lambda: all(each.objects() <= lasting.content() for each in self.listed), REPAIR_S_MAX)
        assert used_percent(lasting.root) < EVICTION_PERCENT


@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("seed", range(2))
async def test_an_aged_cluster_serves_every_running_and_listed_image(lab, seed):
    registries = [await lab.add_registry(), await lab.add_registry("private.test", Login(*LOGIN))]
    await publish_pause(registries[0], lab.directory / "pause")
    async with AsyncExitStack() as pods:
        life = Life(lab, registries, await lab.add_machines(7), pods, seed)
        await life.add()
        await life.add_worker()
        life.jobs["yearly"] = await life.build("team/yearly:1", MB)
        await life.job()
        replacements = life.rng.sample((life.replace_slowly, life.replace_at_once), 2)
        for fills, event in enumerate((*replacements, life.restart), 1):
            while sum(each.size() for each in life.releases) < fills * FREE_BYTES:
                await life.release()
                await life.rng.choice((life.job, life.preview))()
                await life.clean()
                await life.repairs()
            await event()
        await life.repairs()

        for registry in registries:
            await registry.stop()
        new = await life.add("--prefetch-copies=0")
        for image in (*life.listed, life.releases[0], life.previews[-1]):
            [row] = (await life.agents[0].ask(f"running?images={image.name}"))["images"]
            await asyncio.gather(new.pull(image.name, auth=LOGIN), return_exceptions=True)
            has_arrived = image.pinned in await new.images()
            assert has_arrived or image not in life.listed, image.name
            assert is_servable(row) == has_arrived, row
    logs = {each.node.name: each.process.log() for each in life.all_agents}
    fetches = Counter((name, each) for name, log in logs.items() for each in re.findall(r"(\S+) was prefetched", log))
    assert max(fetches.values()) <= 2, "a node fetches a copy in a loop"
