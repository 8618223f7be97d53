"""`skvaller images --at-risk` is true: in an outage, a fresh node gets exactly the images that it calls covered.

That node's page, counters and `explain` then agree with the pulls that really worked.
"""

import asyncio
import base64
import json
import random
import shlex
import subprocess
import time
from contextlib import AsyncExitStack, suppress

import pytest

from mirror.admin.coverage.totals import is_servable
from mirror.commands.explain import explanation_lines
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
ROLLBACK, CRON_JOB, NEVER_PULLED = "team/new:0", "team/old:2", "team/new:2"
WITHOUT_CONTAINER = [f"registry.test/{each}" for each in (ROLLBACK, CRON_JOB, NEVER_PULLED)]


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
        covered = {(row["name"], row["platform"]) for row in before if is_servable(row)}
        assert 0 < len(covered) < len(before)
        assert " of 7 running images can be pulled" in await reporter.command("status")
        # The CronJob's image may share a layer that was discarded before the agents started.
        is_held = all(any(layer in node.content() for node in cluster.nodes) for layer in story.cron_job.layers())
        assert [(name, PLATFORM) in covered for name in WITHOUT_CONTAINER] == [False, is_held, False]
        assert await story.pull_in_an_outage(before, check_screens=True) == covered

        with suppress(CommandError):  # only the moved tag needs a disk below prefetch_disk_percent_max
            await run_printed_remedy(reporter)
        left = {row["name"] for row in await story.report(reporter) if not is_servable(row)}
        assert left <= {"registry.test/team/moved:1", *WITHOUT_CONTAINER}
        for agent in story.agents:
            fill_disk(agent.node.root, 70)
        await run_printed_remedy(reporter, *sorted({row["name"] for row in before}))
        after = await story.report(reporter)
        assert [row for row in after if not is_servable(row)] == []
        with pytest.raises(CommandError, match=r"5 of 7 running images .* the pull secrets of 2 are not checked"):
            await reporter.command("images", "--at-risk")
        assert await story.pull_in_an_outage(after) == {(row["name"], row["platform"]) for row in before}


async def run_printed_remedy(agent, *names):
    with pytest.raises(CommandError) as at_risk:
        await agent.command("images", "--at-risk", *names)
    [line] = [each for each in str(at_risk.value).splitlines() if each.strip().startswith("skvaller prefetch")]
    await agent.command(*shlex.split(line)[1:])


async def compare_screens(agent, pulls):
    """`pulls` has each pull's name, whether it worked and its seconds. Those of one name are in their real order."""
    worked = [name for name, has_worked, _ in pulls if has_worked]
    for name, (has_worked, seconds) in {name: rest for name, *rest in pulls}.items():
        if name.endswith(NEVER_PULLED):
            with pytest.raises(CommandError, match="cannot be explained"):
                await agent.command("explain", name)
            continue
        answer = await agent.ask(f"explain?image={name}")
        text = "\n".join(explanation_lines(answer))
        assert ("The latest pull took" if has_worked else "The latest pull FAILED") in text
        assert not has_worked or answer["pull"]["duration_s"] <= seconds + 1, "the agent may note the end late"

    async def has_counted():  # a pull that skipped a shared layer counts only after a quiet time
        await asyncio.sleep(1)
        return (await agent.ask("savings"))["here"]["saved_pulls"] >= len(worked)

    await until(has_counted)
    listed = await agent.ask("image-pulls")
    expected = [(name, "served" if has_worked else "failed") for name, has_worked, _ in pulls]
    assert sorted((each["image"], each["outcome"]) for each in listed) == sorted(expected)
    assert await agent.metric("skvaller_run_outage_pulls_total") == sum("@" not in name for name in worked)
    assert await agent.metric("skvaller_run_failed_pulls_total") == len(pulls) - len(worked)
    saved = (await agent.ask("savings"))["here"]
    assert saved["saved_pulls"] == len(worked)
    assert saved["saved_bytes"] == sum(sum(each["bytes"].values()) for each in listed if each["outcome"] == "served")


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
        await rng.choice(usual).node.pull((await self._publish(ROLLBACK)).name)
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
        node, self.cron_job = rng.choice(usual).node, await self._publish(CRON_JOB)
        await node.pull(self.cron_job.name)
        await self._publish(NEVER_PULLED)
        await self._restart()  # this also ends the transfers, which serve a layer for a moment after its pull

    async def report(self, agent):
        """Return the rows of the running and the named images, once the agent knows every container and object."""

        async def lists_all():
            rows = (await agent.ask("running"))["images"]
            return {(row["digest"], node) for row in rows for node in row["running_on"]["names"]} == self.running

        await until(lists_all)
        for each in self.agents:
            await each.node.collect_garbage()
        for digest in {layer for image in self._images for layer in image.layers()}:
            await all_see([agent], [digest], *(each.node.name for each in self.agents if digest in each.node.content()))
        await all_agree(self.agents)
        named = await agent.ask(f"running?images={','.join(WITHOUT_CONTAINER)}")
        return json.loads(await agent.command("images", "--json"))["running"]["images"] + named["images"]

    async def pull_in_an_outage(self, rows, *, check_screens=False):
        """Pull each image on a node that joins during an outage and then leaves, and return those that arrived."""
        arrived, pulls = set(), []

        async def pull(name, platform):
            began_at = time.monotonic()
            with suppress(PullError, CommandError):
                await self._pull(fresh, name, platform)
                arrived.add((name, platform))
            pulls.append((name, (name, platform) in arrived, time.monotonic() - began_at))

        async with self.cluster.registry.front.failing("refused"):
            [fresh] = await self.cluster.add_nodes(values="", extra=())
            for platform in (PLATFORM, self.second_platform):  # in turns, so that each name has a latest pull
                await asyncio.gather(*(pull(row["name"], platform) for row in rows if row["platform"] == platform))
            if check_screens:
                await pull(f"registry.test/{ROLLBACK}", PLATFORM)  # a kubelet retries
                await compare_screens(self.cluster.agents[-1], pulls)

                async def is_seen_elsewhere():
                    return f"Pulls have failed on {fresh.name} " in await self.agents[0].command("status")

                await until(is_seen_elsewhere)
        await self.cluster.agents[-1].process.stop()
        await all_joined(self.agents)
        return arrived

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
