"""A bug in a task that pulls do not need costs neither a pull, nor a pin, nor a pushed image."""

import os
import re
import signal

import pytest

from tests.integration.agents import CLIENT_PORT, ROUTER_PORT, Agent, all_joined
from tests.integration.failing_tasks import FAILING_TASKS
from tests.lab.images import HERE, build
from tests.lab.registry import Login
from tests.support.workload_lists import write_list
from tests.waiting import until

LOGIN = ("me", "secret")


@pytest.mark.timeout(600)
async def test_every_optional_task_fails_twice_and_the_agent_does_all_its_jobs(lab):
    registry, private = await lab.add_registry(), await lab.add_registry("private.test", Login(*LOGIN))
    copied, theirs, ours, prefetched, later = [await registry.publish(f"lib/app{n}:1", [1000 + n]) for n in range(5)]
    protected = await private.publish("team/app:1", [2000])
    settings, rules, workloads = (lab.directory / name for name in ("settings.toml", "rules.toml", "workloads.json"))
    settings.touch()
    rules.write_text('[registries."private.test"]\nauthorize = "upstream"')
    nodes = await lab.add_nodes(2)

    def create(node, *flags, **options):
        push = ("--push=true", f"--push-dir={node.directory / 'pushed'}", "--push-registries=own.test")
        seeds = f"{nodes[0].address}:{ROUTER_PORT},{registry.url}/seeds"
        return Agent(node, seeds, [registry, private], (*push, "--disk-free-min=0", *flags), **options)

    peer = create(nodes[0], f"--config={rules}")
    agent = create(
        nodes[1],
        *(f"--config={settings}", "--address=auto", "--read-node=true", "--containerd-pin-bytes-max=1G"),
        *("--prefetch-copies=1", f"--prefetch-workloads-file={workloads}", "--prefetch-rollouts=true"),
        *("--prefetch-provider=/bin/false", "--prefetch-provider-images=none.test", "--prefetch-join-percent=50"),
        within=FAILING_TASKS,
    )
    for each in (peer, agent):
        await each.start()
        await each.configure_containerd()
    await all_joined([peer, agent])
    secret = f"--secret-file={agent.node.directory / 'secret'}"

    async def step(said):
        os.kill(agent.process.pid, signal.SIGUSR1)
        await until(lambda: said in agent.process.log() or not agent.process.running, 240)
        assert agent.process.running

    async def copy(*images):
        write_list(workloads, [each.name for each in images])
        await until(lambda: agent.process.log().count("prefetched as a spare copy") >= len(images), 180)

    async def push(name):
        digest = build(lab.directory / name, "built", name, [1000], [HERE]).digest
        await agent.command("load", str(lab.directory / name), f"--name={name}:1", secret)
        return f"skvaller.internal/{name}@{digest}"

    await until(lambda: "most nodes use" in agent.process.log())
    await step("the tasks are:")
    names = re.search("the tasks are: (.*)", agent.process.log())[1].split()
    assert {"Worker.run", "CoverageReport.run", "Replicator.run", "Bootstrap.run", "watch_address"} <= set(names)
    await copy(copied)
    first = await push("first")
    await peer.pull(protected, auth=LOGIN)

    await step("all tasks are down")
    for image, holder, other in ((theirs, peer, agent), (ours, agent, peer)):
        await holder.pull(image)
        await other.pull(image)
        assert [registry.requests_for(each) for each in image.layers()] == [1]
    await agent.node.pull("skvaller.internal/first:1")
    url = f"http://127.0.0.1:{CLIENT_PORT}/v2/team/app/blobs/{next(iter(protected.layers()))}?ns=private.test"
    assert await agent.node.run("curl", "--silent", "--output", os.devnull, "--write-out", "%{http_code}", url) == "401"
    assert "Worker.run" in (await agent.ask("node"))["failed_tasks"]
    assert await agent.metric("skvaller_task_failure_time_seconds", task="Worker.run")

    await step("all tasks are back")
    await agent.command("prefetch", prefetched.name, f"--nodes={agent.node.name}", "--wait", secret)
    await copy(copied, later)
    second = await push("second")
    await peer.process.stop()
    await agent.node.pull("skvaller.internal/second:1")
    assert {prefetched.name, first, second} <= set(await agent.node.images())
    assert (agent.node.directory / "pushed" / "blobs" / first.partition("@")[2].replace(":", "/")).exists()
    await agent.node.collect_garbage()
    assert copied.objects() | later.objects() <= agent.node.content()
    assert [registry.requests_for(each) for each in copied.layers()] == [1]
    assert agent.process.log().count("most nodes use") == 1
    settings.write_text("mirroring = false")
    await until(lambda: "the settings were read again" in agent.process.log().rpartition("all tasks are back")[2])
    os.kill(agent.process.pid, signal.SIGTERM)
    await until(lambda: not agent.process.running)
    assert agent.process.log().endswith("the agent has stopped cleanly\n")
