"""A download leaves a slow holder if another source works, also for a private image, and stays if none does."""

import asyncio
from contextlib import nullcontext

import pytest

from tests.integration.agents import CLIENT_PORT, PEER_PORT, all_agree, start_agents
from tests.integration.ordinary import ordinary_cluster
from tests.lab import Login
from tests.lab.hosted_registry import LOGIN
from tests.lab.images import HERE, build
from tests.waiting import until

MB = 1_000_000
TRICKLE = "600kbit"
"""At this rate a peer fails the comparison with a neighbour."""


def release(*values):
    return pytest.param(*values, marks=pytest.mark.release)


async def slow_down(agent, rate):
    await agent.node.run(*f"tc qdisc add dev eth0 root tbf rate {rate} burst 10k latency 100ms".split())


def assert_never_cut(agent):
    assert " kB from n1 " in agent.process.log()
    assert "interrupted" not in agent.process.log()


@pytest.mark.parametrize(
    ("part", "failure", "client"),
    [
        ("front", 503, "cri"),
        release("front", 503, "podman"),
        release("front", 429, "cri"),
        release("front", 404, "cri"),
        release("front", "hang", "cri"),
        release("tokens", 503, "cri"),
        release("", None, "podman"),
    ],
)
async def test_a_trickling_holder_serves_while_no_other_source_can(lab, part, failure, client):
    async with ordinary_cluster(lab, 3) as cluster:
        (holder, agent, _), registry = cluster.agents, cluster.registry
        image = await registry.publish("lib/app:v1", [300_000, 300_000, 50_000, 50_000])
        await holder.pull(image)
        if client == "podman":  # it cannot answer a challenge on this port, even from a healthy registry
            agent.node.use_mirror(registry.name, f"127.0.0.1:{CLIENT_PORT}/{registry.name}")
        await slow_down(holder, TRICKLE)
        name = f"{registry.name}/lib/app@{image.manifest()}"  # podman would take an index from a healthy registry
        async with getattr(registry, part).failing(failure) if part else nullcontext():
            await agent.node.pull(name, via=client, timeout_s=120)
        assert_never_cut(agent)


async def test_the_only_holder_serves_although_new_connections_lose_packets(lab):
    async with ordinary_cluster(lab, 2) as cluster:
        (holder, agent), registry = cluster.agents, cluster.registry
        image = await registry.publish("lib/app:v1", [300_000] * 4)
        await holder.pull(image)
        some_syns = f"-p tcp --dport {PEER_PORT} --syn -m limit --limit 2/second --limit-burst 1"
        await holder.node.run(*f"iptables --wait -A INPUT {some_syns} -j DROP".split())
        async with registry.front.failing(404):
            await agent.node.pull(image.pinned)
        assert "-c 0 0 " not in await holder.node.run(*["iptables", "--wait", "-S", "INPUT", "1", "-v"])


@pytest.mark.release
async def test_a_trickling_holder_serves_a_pushed_image(lab, tmp_path):
    async with ordinary_cluster(lab, 1, chart_set=("push.enabled=true",), disk_percent=70) as cluster:
        build(tmp_path / "image", "built", "pushed", [400_000] * 4, [HERE])
        await cluster.agents[0].command("load", str(tmp_path / "image"), "--name", "app:v1")
        await slow_down(cluster.agents[0], TRICKLE)
        node, _ = await cluster.add_nodes(2, extra=("--push-bytes-max", "0"))
        await all_agree(cluster.agents)
        await node.pull("skvaller.internal/app:v1", timeout_s=120)
        assert_never_cut(cluster.agents[1])


@pytest.mark.release
async def test_a_short_error_of_the_registry_keeps_no_later_pull_at_a_trickling_holder(lab):
    async with ordinary_cluster(lab, 3) as cluster:
        (holder, agent, _), registry = cluster.agents, cluster.registry
        first, later = await registry.publish("lib/a:v1", [300_000]), await registry.publish("lib/b:v1", [2 * MB])
        for image in (first, later):
            await holder.pull(image)
        await slow_down(holder, TRICKLE)
        async with registry.front.failing(503):
            await agent.node.pull(first.pinned)
        registry.forget()
        await agent.node.pull(later.name)
        assert registry.copies(later) > 0.5


@pytest.mark.parametrize(
    ("scheme", "nodes", "holders"),
    [("bearer", 2, 1), release("basic", 2, 1), release("bearer", 3, 2)],
    ids=["token", "password", "plain relay"],
)
async def test_a_private_layer_leaves_a_slow_holder_and_counts_as_downloaded(lab, scheme, nodes, holders):
    registry = await lab.add_registry(login=Login(*LOGIN, scheme))
    image = await registry.publish("team/app:v1", layer_bytes=[30 * MB])
    agents = await start_agents(await lab.add_nodes(nodes), registry)
    for holder in agents[:holders]:
        await holder.pull(image, auth=LOGIN)
    await asyncio.gather(*(slow_down(holder, "4mbit") for holder in agents[:holders]))
    await agents[-1].node.pull(image.name, auth=LOGIN, timeout_s=120)
    here = (await agents[-1].ask("savings"))["here"]
    assert here["saved_bytes"] < here["upstream_bytes"]
    await until(lambda: " and the registry in " in agents[-1].process.log())


@pytest.mark.release
async def test_a_healthy_rollout_of_a_private_image_takes_one_copy_from_a_slow_registry(lab):
    async with ordinary_cluster(lab, 3) as cluster:
        image = await cluster.registry.publish("team/app:v1", [20 * MB])  # the size at which a sample costs most
        cluster.registry.hide("team/app")
        cluster.registry.connection_bytes_per_s = MB
        await cluster.roll_out(image, apart_s=0.5, auth=LOGIN, timeout_s=120)
        assert cluster.registry.copies(image) <= 1.05
