"""Private images stay private despite configuration mistakes, with real containerd and layout stores."""

from typing import TYPE_CHECKING, NamedTuple

import pytest

from tests.integration.agents import Agent, add_job_agent, all_met, all_see
from tests.integration.security.protected import RULE, flags, start
from tests.integration.security.requests import ask, registry_that_says_yes
from tests.lab import Image, Lab, Login, Node, Registry
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from mirror.core.oci import Digest

ALICE = Login("alice", "correct horse", scheme="basic")
PASSWORD = (ALICE.username, ALICE.password)
LAYER_BYTES = 100_000


async def add_nodes(lab: Lab, store: str, count: int) -> list[Node]:
    return await (lab.add_nodes if store == "containerd" else lab.add_machines)(count)


async def pull(node: Node, store: str, image: Image) -> None:
    """Pull Alice's image with her password: through containerd, or with the requests that a runtime would send."""
    if store == "containerd":
        await node.pull(image.name, via="cri", auth=PASSWORD)
        return
    registry, _, rest = image.name.partition("/")
    repository = rest.rpartition(":")[0]
    for kind, digest in [("manifests", image.root.digest), *(("blobs", layer) for layer in image.layers())]:
        status, head = await ask(node, f"{repository}/{kind}/{digest}", registry, "--user", ":".join(PASSWORD))
        assert status == 200, head


async def got(node: Node, image: Image, registry: str, repository: str = "team/app") -> set[Digest]:
    """Return the image's objects that an anonymous client gets from a node, when it requests them under `registry`."""
    return {
        digest
        for digest in image.objects()
        for kind in ("manifests", "blobs")
        if (await ask(node, f"{repository}/{kind}/{digest}", registry))[0] == 200
    }


async def private(lab: Lab, name: str = "private.test") -> tuple[Registry, Image]:
    registry = await lab.add_registry(name, ALICE)
    return registry, await registry.publish("team/app:v1", [LAYER_BYTES])


STORES = ["containerd", "oci-layout"]
stores = pytest.mark.parametrize("store", STORES)


class Careless(NamedTuple):
    """A cluster of which one node lacks a rule."""

    store: str
    image: Image
    nodes: list[Node]
    agents: list[Agent]
    pod: Node
    """The machine of a job agent, which lacks the rule too."""


@stores
async def test_a_rule_in_the_file_applies_although_a_flag_sets_the_registrys_location(lab: Lab, store: str) -> None:
    registry, image = await private(lab)
    [node] = await add_nodes(lab, store, 1)
    agent = await start(node, flags(node, store, RULE, [f"{registry.name}={registry.url}"]))
    if store == "containerd":
        await agent.configure_containerd()
    await pull(node, store, image)
    assert await got(node, image, registry.name) == set()


@stores
async def test_a_rule_without_a_port_covers_all_ports(lab: Lab, store: str) -> None:
    registry, image = await private(lab, "private.test:5000")
    [node] = await add_nodes(lab, store, 1)
    agent = await start(node, flags(node, store, RULE, [f"{registry.name}={registry.url}"]))
    if store == "containerd":
        await agent.configure_containerd()
    await pull(node, store, image)
    assert await got(node, image, registry.name) == set()


async def test_a_private_image_is_shared_although_containerd_leaves_its_registrys_port_out(lab: Lab) -> None:
    registry, image = await private(lab, "private.test:5000")
    nodes = await add_nodes(lab, "containerd", 2)
    file = RULE.replace("private.test", registry.name)
    places = [f"{registry.name}={registry.url}"]
    agents: list[Agent] = []
    for node in nodes:
        agents.append(await start(node, flags(node, "containerd", file, places), nodes[0] if agents else None))
    await all_met(agents)
    for node, agent in zip(nodes, agents, strict=True):
        await agent.configure_containerd()
        await pull(node, "containerd", image)
        await all_see(agents, image.layers(), node.name, only=False)
        assert await got(node, image, registry.name) == set()
    for layer in image.layers():
        assert registry.bytes_sent(layer) < 2 * LAYER_BYTES, "the second node had it from the first"


@pytest.fixture
async def careless(lab: Lab, request: pytest.FixtureRequest) -> AsyncGenerator[Careless]:
    """Three nodes. The second lacks the rule that protects the registry."""
    store = request.param
    registry, image = await private(lab)
    place, evil = f"{registry.name}={registry.url}", f"evil.test=http://{lab.gateway}:7000"
    nodes = await add_nodes(lab, store, 3)
    agents: list[Agent] = []
    for node in nodes:
        rule = "" if node is nodes[1] else ",authorize=upstream"
        seed = nodes[0] if agents else None
        agents.append(await start(node, flags(node, store, places=[place + rule, evil]), seed))
    await all_met(agents)
    if store == "containerd":
        for agent in agents:
            await agent.configure_containerd()
    jobs = await add_job_agent(lab, agents[::2], f"{place} {evil}")
    async with registry_that_says_yes(lab.gateway, 7000, {}):
        yield Careless(store, image, nodes, agents, jobs.node)


@pytest.mark.parametrize("careless", STORES, indirect=True)
async def test_a_rule_that_one_node_lacks_is_kept_by_all(careless: Careless) -> None:
    for holder in careless.nodes[:2]:
        await pull(holder, careless.store, careless.image)
        for node in (*careless.nodes, careless.pod):
            place = f"{holder.name} has it, {node.name} is asked"
            assert await got(node, careless.image, "private.test") == set(), place
            assert await got(node, careless.image, "evil.test", "x/y") == set(), place


async def test_a_careless_start_logs_what_is_exposed_without_revealing_secrets(lab: Lab) -> None:
    [node] = await lab.add_machines(1)
    (node.directory / "layout").mkdir(mode=0o755)
    secret = node.directory / "exposed"
    secret.write_text("s" * 40)
    secret.chmod(0o644)
    node.directory.chmod(0o755)
    seeds = ("--seeds", f"http://operator:hunter2@{lab.gateway}:7000/seeds?token=c0ffee")
    agent = await start(node, [*flags(node, "oci-layout"), *seeds, "--secret-file", secret])
    views = [f"http://127.0.0.1:29990/-/api/{view}" for view in ("node", "settings")]
    responses = await node.run("curl", "--silent", *views)
    log = (node.directory / "agent.log").read_text()
    assert f"chmod 600 {secret}" in log
    assert f"{lab.gateway}:7000/seeds" in log
    assert f"{lab.gateway}:7000/seeds" in responses
    for text in (log, responses):
        assert "hunter2" not in text
        assert "c0ffee" not in text
    assert (node.directory / "layout").stat().st_mode & 0o077 == 0
    assert agent.process.running


async def test_every_node_logs_who_switched_mirroring_off(lab: Lab) -> None:
    nodes = await lab.add_machines(2)
    agents = [await start(node, flags(node, "oci-layout"), nodes[0]) for node in nodes]
    await all_met(agents)
    await agents[0].command("mirroring", "off", "--everywhere")

    async def logged() -> bool:
        logs = [(node.directory / "agent.log").read_text() for node in nodes]
        return all("mirroring is off for all nodes: user 0 on n1 asked for it" in log for log in logs)

    await until(logged)
