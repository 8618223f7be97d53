"""`skvaller images --at-risk` is true: in an outage, a fresh node gets exactly the images that it calls covered."""

import asyncio
import base64
import json
import random
import shlex
import subprocess
from contextlib import AsyncExitStack

import pytest

from mirror.core.content.platforms import HERE as PLATFORM
from mirror.core.content.platforms import of_machine
from tests.integration.agents import all_agree, all_joined, all_see
from tests.integration.ordinary import ordinary_cluster
from tests.lab.disk import fill_disk
from tests.lab.hosted_registry import LOGIN
from tests.lab.images import HERE, Image, build
from tests.lab.node import PullError
from tests.lab.pods import create_container, pod, publish_pause
from tests.lab.process import CommandError
from tests.waiting import until

LAYER_BYTES = 100_000
PIN_BYTES = 30 * LAYER_BYTES
"""Enough for the running images of a node, but not for its jobs as well."""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [1, *(pytest.param(each, marks=pytest.mark.release) for each in (2, 3, 4))])
async def test_exactly_the_covered_images_arrive_in_an_outage_and_all_do_after_the_remedies(lab, tmp_path, seed):
    logins = tmp_path / "config.json"
    logins.write_text(
        json.dumps({"auths": {"registry.test": {"auth": base64.b64encode(":".join(LOGIN).encode()).decode()}}})
    )
    extra = ("--containerd-pin-bytes-max", str(PIN_BYTES), "--prefetch-auth-file", logins)
    async with ordinary_cluster(lab, nodes=3, values="eks.yaml", extra=extra) as cluster, AsyncExitStack() as pods:
        story = Story(cluster, random.Random(seed), tmp_path)
        await story.start_workloads(pods)
        reporter = story.rng.choice(story.agents)

        before = await story.report(reporter)
        covered = {(row["name"], row["platform"]) for row in before if row["covered"]}
        assert 0 < len(covered) < len(before)
        assert " of 7 running images can be pulled" in await reporter.command("status")
        assert await story.pull_in_an_outage(before) == covered

        with pytest.raises(CommandError) as at_risk:
            await reporter.command("images", "--at-risk")
        for line in str(at_risk.value).splitlines():
            if line.strip().startswith("skvaller prefetch"):
                if "/moved@" in line:  # only this remedy asks for a disk below prefetch_disk_percent_max
                    for agent in story.agents:
                        fill_disk(agent.node.root, 70)
                assert "cannot" not in await reporter.command(*shlex.split(line)[1:])
        after = await story.report(reporter)
        assert [row for row in after if not row["covered"]] == []
        assert "can be pulled without their registry" in await reporter.command("images", "--at-risk")
        assert await story.pull_in_an_outage(after) == {(row["name"], row["platform"]) for row in before}


class Story:
    """Three nodes that discard layers. The last one's agent runs as on a 32-bit machine, which is a second platform."""

    def __init__(self, cluster, rng, directory):
        self.cluster, self.rng, self.directory = cluster, rng, directory
        self.agents = list(cluster.agents)
        self.second_platform = of_machine(subprocess.check_output(["linux32", "uname", "-m"], text=True).strip())
        self.running = set()
        self._pods, self._images = {}, []

    async def start_workloads(self, stack):
        rng, (*usual, other) = self.rng, self.agents
        await publish_pause(self.cluster.registry, self.directory / "pause")
        for agent in self.agents:
            await agent.process.stop()
            self._pods[agent] = await stack.enter_async_context(pod(agent.node, "workload"))
        for name in ("team/old:1", "private/old:1"):
            await self._run(await self._publish(name), rng.sample(usual, rng.randint(1, 2)))
        for agent in usual:
            await agent.node.collect_garbage()
        other._serve = ("linux32", *other._serve)
        await self._restart()

        for name in ("team/new:1", "private/new:1"):
            await self._run(await self._publish(name), rng.sample(usual, rng.randint(1, 2)))
        for name, is_held in (("team/both:1", True), ("team/one:1", False)):
            image = await self._publish(name)
            await self._run(image, [rng.choice(usual), other])
            await self._pull(other.node, image.name, self.second_platform)
            if not is_held:  # ctr discards nothing by itself
                await other.node.ctr("content", "rm", str([*image.layers(self.second_platform.split("/")[1])][-1]))
        behind, ahead = rng.sample(usual, 2)
        await self._run(await self._publish("team/moved:1"), [behind], by_tag=True)
        moved = await self._publish("team/moved:1")
        await ahead.node.pull(moved.name)
        if rng.random() < 0.5:
            await ahead.node.remove(moved.name)
        for number in range(3):
            job = await self.cluster.registry.publish(f"team/job:{number}", [PIN_BYTES // 3 - LAYER_BYTES // 2])
            await asyncio.gather(*(agent.node.pull(job.name) for agent in usual))
        await self._restart()  # this also ends the transfers, which serve a layer for a moment after its pull

    async def report(self, agent):
        """Return the rows of `skvaller images`, once the agent knows of every container and of every object."""

        async def lists_all():
            rows = (await agent.ask("running"))["images"]
            return {(row["digest"], node) for row in rows for node in row["running_on"]["names"]} == self.running

        await until(lists_all)
        for each in self.agents:
            await each.node.collect_garbage()
        for digest in {layer for image in self._images for layer in image.layers()}:
            await all_see([agent], [digest], *(each.node.name for each in self.agents if digest in each.node.content()))
        await all_agree(self.agents)
        return json.loads(await agent.command("images", "--json"))["running"]["images"]

    async def pull_in_an_outage(self, rows):
        """Pull each image on a node that joins during an outage and then leaves, and return those that arrived."""

        async def arrives(row):
            try:
                await self._pull(fresh, row["name"], row["platform"])
            except (PullError, CommandError):
                return False
            return True

        async with self.cluster.registry.front.failing("refused"):
            [fresh] = await self.cluster.add_nodes(values="", extra=())
            arrived = await asyncio.gather(*map(arrives, rows))
        await self.cluster.agents[-1].process.stop()
        await all_joined(self.agents)
        return {(row["name"], row["platform"]) for row, has_arrived in zip(rows, arrived, strict=True) if has_arrived}

    async def _publish(self, name):
        """Publish a new image. Some images share their first layer, which a node then downloads only once."""
        number, layout = len(self._images), self.directory / "images"
        sizes = [LAYER_BYTES, LAYER_BYTES + number]
        architectures = [HERE, self.second_platform.split("/")[1]]
        root = build(layout, str(number), self.rng.choice(["shared", name, name]), sizes, architectures)
        await self.cluster.registry.push(layout, str(number), name)
        if name.startswith("private/"):
            self.cluster.registry.hide(name.partition(":")[0])
        self._images.append(Image(f"registry.test/{name}", root, layout))
        return self._images[-1]

    async def _run(self, image, agents, *, by_tag=False):
        name = (
            image.name if by_tag else self.rng.choice([image.name, image.pinned, f"{image.name}@{image.root.digest}"])
        )
        for agent in agents:
            await self._pull(agent.node, name, PLATFORM)
            await create_container(agent.node, self._pods[agent], name)
            self.running.add((str(image.root.digest), agent.node.name))

    async def _pull(self, node, name, platform):
        if platform == PLATFORM:
            await node.pull(name, auth=LOGIN if "/private/" in name else None)
        else:
            await node.ctr("images", "pull", "--hosts-dir", str(node.certs_d), "--platform", platform, name)

    async def _restart(self):
        await asyncio.gather(*(agent.update(agent.code) for agent in self.agents))
        await all_joined(self.agents)
