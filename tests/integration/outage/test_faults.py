"""A pull succeeds although its source fails in the middle of it.

In each case a real containerd pulls through its agent with CRI's PullImage, and gets the right image in the same call.
A bad upstream is a server between the agent and the registry. The runtime knows the registry's own address, and falls
back to it. A bad peer is a member of the cluster that claims to hold the layers. Both are processes on their own
machines.

A plain client requests the same layers from the same agent. Its bytes must be right, and must end with EOF. It asks
after the runtime, so the runtime's request meets the fault, and the two share the running transfer.
"""

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from mirror.core.oci import Digest
from tests.integration.agents import CLIENT_PORT, READY_TIMEOUT_S, ROOT, ROUTER_PORT, Agent, all_see
from tests.integration.bad_machine import BadMachine
from tests.integration.bad_server import FAULTS, NAME
from tests.integration.witness import WITNESSED, Ending
from tests.lab import Image, Lab, Node, PullError, Registry
from tests.waiting import HANG_S, until

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(120)]

MEGABYTE = 1_000_000
SMALL, LARGE = 1 * MEGABYTE, 12 * MEGABYTE
SPOOL_BYTES = 4 * MEGABYTE
"""The file system under the third node's spool: less than a layer."""
HUNG_S = 5.0
"""Longer than the watchdog lets an agent's loop be silent. An agent that was stopped as a whole did not hang."""
SLOW = "40mbit"
"""A rate at which a layer takes seconds, so that something can happen meanwhile."""


@dataclass
class Scene:
    lab: Lab
    registry: Registry
    nodes: list[Node]
    agents: list[Agent]
    upstream: BadMachine
    peer: BadMachine

    async def publish(self, name: str) -> Image:
        """An image with a small layer and a large one."""
        return await self.registry.publish(f"lib/{name}:v1", [SMALL, LARGE])

    async def claim(self, image: Image, *digests: Digest) -> None:
        """Make the bad peer advertise these objects of the image, and wait until the agents know."""
        self.peer.claim(*digests)
        await self.would_ask(NAME, image, *digests)

    async def would_ask(self, holder: str, image: Image, *digests: Digest) -> None:
        """Wait until the agents know that only this member has the objects, and the first would ask it for them.

        An earlier test may have killed or paused the member. An agent then skips it until a probe succeeds.
        """
        await all_see(self.agents, digests, holder)

        async def is_up() -> bool:
            parts = (await self.agents[0].ask(f"explain?image={image.pinned}"))["parts"]
            return {each["digest"] for each in parts if each["source"] == "peer"} >= set(map(str, digests))

        await until(is_up, READY_TIMEOUT_S)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncGenerator[Scene]:
    async with AsyncExitStack() as stack:
        lab = await stack.enter_async_context(Lab.open())
        registry = await lab.add_registry("registry.test")
        nodes = await lab.add_nodes(3)
        machines = await lab.add_machines(2)
        upstream = BadMachine(machines[0], registry)
        peer = BadMachine(machines[1], registry, f"{nodes[0].address}:{ROUTER_PORT}")
        spool = nodes[2].directory / "spool"
        spool.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={SPOOL_BYTES}", "tmpfs", spool], check=True)
        seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
        through = ("--registries", f"registry.test={upstream.url}")
        agents = [Agent(node, seeds, [registry], through) for node in nodes[:2]]
        agents.append(Agent(nodes[2], seeds, [registry], (*through, "--spool-dir", str(spool))))
        await asyncio.gather(*(agent.start() for agent in agents))
        for agent in agents:
            await agent.configure_containerd()
        await asyncio.gather(upstream.start(), peer.start())

        async def all_met() -> bool:
            return [await agent.metric("skvaller_gossip_members_normal") for agent in agents] == [3] * 3

        await until(all_met, READY_TIMEOUT_S)
        yield Scene(lab, registry, nodes, agents, upstream, peer)


@pytest_asyncio.fixture(loop_scope="module")
async def scene(cluster: Scene) -> AsyncGenerator[Scene]:
    """The cluster with all its agents, and without faults."""
    yield cluster
    for server in (cluster.upstream, cluster.peer):
        server.heal()
        if not server.process.running:
            await server.start()
    for agent in cluster.agents:
        agent.process.resume()
        if not agent.process.running:
            await agent.start()


THROTTLED = "throttled to a hundredth"
"""Not for the upstream: no other source has the object, so the agent stays with a slow registry."""
CASES = [case for case in FAULTS if case not in {"Content-Length too short", "flipped byte"}]
CUT = {*(case for case in CASES if case.startswith("killed")), "reset", "stalled", "truncated"}
"""The faults with which a bad upstream ends a response that has begun."""


async def endings(node: Node, image: Image, asked: Path | None = None) -> list[Ending]:
    """What a plain client gets of the layers. With the file `asked`, it requests each once that file names it."""
    place = (str(CLIENT_PORT), image.name.rpartition(":")[0], image.layout, asked or "")
    program = (sys.executable, "-m", "tests.integration.witness", *place, *map(str, image.layers()))
    lines = await node.run(*program, environment={"PYTHONPATH": str(ROOT)})
    return [Ending(**json.loads(line)) for line in lines.splitlines()]


def large(image: Image) -> Digest:
    """The layer that is not verified before its first byte is sent."""
    return max(image.layers(), key=lambda digest: image.layers()[digest])


def small(image: Image) -> Digest:
    """The layer that is verified first."""
    return min(image.layers(), key=lambda digest: image.layers()[digest])


@pytest.mark.parametrize("case", [case for case in CASES if case != THROTTLED])
async def test_a_pull_outlives_a_bad_upstream(scene: Scene, case: str) -> None:
    image = await scene.publish(f"u{CASES.index(case)}")
    given = await outlived(scene, image, scene.upstream, case)
    assert all(each.whole or (case != "redirects elsewhere" and (each.cut or each.refused)) for each in given), given
    # A small layer that stalls is streamed after a few seconds, so that the runtime keeps waiting for it.
    cut = {large(image), small(image)} if case == "stalled" else {large(image)} if case in CUT else set()
    assert {each.digest for each in given if each.cut} == set(map(str, cut)), given


@pytest.mark.parametrize("case", CASES)
async def test_a_pull_outlives_a_bad_peer(scene: Scene, case: str) -> None:
    image = await scene.publish(f"p{CASES.index(case)}")
    await scene.claim(image, *image.layers())
    logged = len(scene.agents[0].process.log())
    given = await outlived(scene, image, scene.peer, case)
    assert all(each.whole for each in given), given
    if "overtaking it" in scene.agents[0].process.log()[logged:]:  # the agent would avoid the peer in the next tests
        await scene.agents[0].update(ROOT)


async def outlived(scene: Scene, image: Image, source: BadMachine, case: str) -> list[Ending]:
    """The first node pulls while the source has this fault for both layers. Returns what another client got.

    A source that stalls or trickles outlasts the pull's timeout, so the pull succeeds only if the agent leaves it.
    """
    source.spoil(image, case)
    _, given = await asyncio.gather(scene.nodes[0].pull(image.name), endings(scene.nodes[0], image, source.asked_file))
    assert image.objects() <= scene.nodes[0].content()
    assert source.asked
    # A source waits for both clients before it kills itself. If they are late, the agent may have left it by then.
    await until(lambda: source.process.running is not case.startswith("killed"), HANG_S)
    return given


async def test_a_small_layer_with_a_flipped_byte_is_replaced_and_no_pull_fails(scene: Scene) -> None:
    for server, name in ((scene.upstream, "fu"), (scene.peer, "fp")):
        image = await scene.publish(name)
        server.spoil(image, "flipped byte", small(image))
        if server is scene.peer:
            await scene.claim(image, small(image))
        await scene.nodes[0].pull(image.name)
        assert image.objects() <= scene.nodes[0].content()
        assert server.asked
        server.heal()


async def test_a_large_layer_of_a_wrong_size_is_replaced_and_no_pull_fails(scene: Scene) -> None:
    for server, name in ((scene.upstream, "short-upstream"), (scene.peer, "short-peer")):
        image = await scene.publish(name)
        server.spoil(image, "Content-Length too short", large(image))
        if server is scene.peer:
            await scene.claim(image, large(image))
        await scene.nodes[0].pull(image.name)
        assert image.objects() <= scene.nodes[0].content()
        assert server.asked
        server.heal()


async def test_wrong_bytes_in_a_large_layer_fail_one_pull_and_their_source_is_not_asked_again(scene: Scene) -> None:
    image = await scene.publish("wrong")
    before = await scene.agents[0].metric("skvaller_blamed_deliveries_total")
    scene.peer.spoil(image, "flipped byte", large(image))
    await scene.claim(image, large(image))
    with pytest.raises(PullError):
        await scene.nodes[0].pull(image.name)
    assert large(image) not in scene.nodes[0].content()
    await scene.nodes[0].back_off()
    asked = len(scene.peer.asked)
    await scene.nodes[0].pull(image.name)
    assert image.objects() <= scene.nodes[0].content()

    async def blamed() -> bool:
        return await scene.agents[0].metric("skvaller_blamed_deliveries_total") == before + 1

    await until(blamed, READY_TIMEOUT_S)
    assert len(scene.peer.asked) == asked + 1, "only the audit asks it again"
    assert f"bad gave wrong bytes for {large(image)}" in scene.agents[0].process.log()


async def test_a_large_layer_that_upstream_gives_with_a_flipped_byte_is_never_committed(scene: Scene) -> None:
    image = await scene.publish("flip-upstream")
    scene.upstream.spoil(image, "flipped byte", large(image))
    with pytest.raises(PullError):
        await scene.nodes[0].pull(image.name)
    assert large(image) not in scene.nodes[0].content()
    scene.upstream.heal()
    await scene.nodes[0].back_off()
    await scene.nodes[0].pull(image.name)
    assert image.objects() <= scene.nodes[0].content()


async def test_a_spool_on_a_full_disk_costs_no_pull(scene: Scene) -> None:
    image = await scene.publish("full")
    _, given = await asyncio.gather(scene.nodes[2].pull(image.name), endings(scene.nodes[2], image))
    assert image.objects() <= scene.nodes[2].content()
    assert "cannot write to the spool" in scene.agents[2].process.log()
    assert all(each.whole for each in given), given


@asynccontextmanager
async def slow_link(node: Node, rate: str = SLOW) -> AsyncGenerator[None]:
    """Limit the node's outgoing rate."""
    shape = ("tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", rate, "burst", "64kb", "latency", "200ms")
    await node.run(*shape)
    try:
        yield
    finally:
        await node.run("tc", "qdisc", "del", "dev", "eth0", "root")


async def held_by_the_second_node(scene: Scene, name: str) -> Image:
    image = await scene.publish(name)
    await scene.nodes[1].pull(image.name)
    await scene.would_ask(scene.nodes[1].name, image, *image.objects())
    return image


async def readers(scene: Scene, image: Image) -> int:
    """How many clients of the first agent have a part of the large layer, once one of them has a megabyte.

    TCP shares a full link unevenly, so the first client can finish before a later one has a megabyte too.
    """
    answers = (await scene.agents[0].ask("transfers"))["answers"]
    sent = [each["bytes"] for each in answers if each["digest"] == str(large(image)) and each["bytes"]]
    return len(sent) if max(sent, default=0) > SMALL else 0


@asynccontextmanager
async def pulling_from_a_slow_holder(
    scene: Scene, name: str, *, dies: bool = False
) -> AsyncGenerator[tuple[Image, asyncio.Task[float]]]:
    """The first node pulls from the second, and is far from done. The other client gets it all unless its agent
    `dies`.
    """
    one, two = scene.nodes[:2]
    image = await held_by_the_second_node(scene, name)

    async def reading(clients: int) -> bool:
        assert not pull.done()
        return await readers(scene, image) >= clients

    # The other client starts first and waits, because on a busy machine its start takes as long as the download.
    asked = one.directory / name / "asked"
    asked.parent.mkdir()
    asked.touch()
    beside = asyncio.create_task(endings(one, image, asked))
    await until(asked.with_name(WITNESSED).exists)
    async with slow_link(two), slow_link(scene.upstream.node):  # a faster registry would take over
        pull = asyncio.create_task(one.pull(image.name))
        await until(lambda: reading(1), READY_TIMEOUT_S)
        asked.write_text(" ".join(map(str, image.layers())))
        await until(lambda: reading(2), READY_TIMEOUT_S)
        assert not pull.done()
        yield image, pull
        assert image.objects() <= one.content()
        given = await beside
        # The kernel may reset a dead process's connections. Then only the bytes have to be right.
        assert all(each.right if dies else each.whole for each in given), given


async def test_a_layer_that_is_garbage_collected_while_it_is_read_is_read_to_its_end(scene: Scene) -> None:
    # The plain client reads alone. A second connection could starve it on the full link, and it has no other source.
    one, two = scene.nodes[:2]
    image = await held_by_the_second_node(scene, "collected")
    async with slow_link(two, "20mbit"), slow_link(scene.upstream.node, "20mbit"):
        reading = asyncio.create_task(endings(one, image))
        await until(lambda: readers(scene, image), READY_TIMEOUT_S)
        await scene.upstream.process.kill()
        await two.remove(image.name)
        assert large(image) not in two.content()
        assert not reading.done()
        assert [each.whole for each in await reading] == [True, True]


async def test_a_holder_that_is_stopped_finishes_its_uploads(scene: Scene) -> None:
    async with pulling_from_a_slow_holder(scene, "stopped") as (_, pull):
        stopping = asyncio.create_task(scene.agents[1].process.stop())
        await pull
        await stopping


async def test_a_pull_leaves_a_holder_that_hangs(scene: Scene) -> None:
    async with pulling_from_a_slow_holder(scene, "hung") as (_, pull):
        scene.agents[1].process.pause()
        await pull


async def test_a_pull_leaves_a_holder_that_is_killed(scene: Scene) -> None:
    async with pulling_from_a_slow_holder(scene, "killed") as (_, pull):
        await scene.agents[1].process.kill()
        await pull


async def test_an_agent_that_is_stopped_lets_its_runtime_finish_its_pull(scene: Scene) -> None:
    async with pulling_from_a_slow_holder(scene, "own-stopped") as (_, pull):
        stopping = asyncio.create_task(scene.agents[0].process.stop())
        await pull
        await stopping


async def test_an_agent_that_hangs_for_some_seconds_lets_its_runtime_finish_its_pull(scene: Scene) -> None:
    async with pulling_from_a_slow_holder(scene, "own-hung") as (_, pull):
        scene.agents[0].process.pause()
        await asyncio.sleep(HUNG_S)
        assert not pull.done()
        scene.agents[0].process.resume()
        await pull
        assert scene.agents[0].process.running


async def test_an_agent_that_is_killed_leaves_its_runtime_to_the_registry(scene: Scene) -> None:
    async with pulling_from_a_slow_holder(scene, "own-killed", dies=True) as (_, pull):
        await scene.agents[0].process.kill()
        await pull
