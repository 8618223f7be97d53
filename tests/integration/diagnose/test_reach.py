"""`doctor` reports connectivity problems between nodes on both sides, and causes no alarms on healthy nodes."""

import asyncio
import json
from typing import Any

import pytest
import trustme

from tests.benchmark.dead_ends import NEXT_TO_NOTHING, SLOW, limit, pull
from tests.integration.agents import CLIENT_PORT, COMMAND, ROOT, ROUTER_PORT, Agent, all_met, all_see
from tests.lab import Lab, Node
from tests.lab.firewall import drop
from tests.lab.process import run
from tests.support.certificates import write
from tests.waiting import until

pytestmark = pytest.mark.timeout(120)
LARGE_PACKET_BYTES = 1200
MIRROR = f"http://127.0.0.1:{CLIENT_PORT}"


@pytest.fixture
async def nodes(lab: Lab) -> list[Node]:
    """Two agents that know each other, without a runtime."""
    nodes = await lab.add_machines(2)
    await start(nodes)
    return nodes


async def start(nodes: list[Node], flags=lambda _node: ()) -> list[Agent]:
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    store = [("--store", "oci-layout", "--layout-dir", str(node.directory / "layout")) for node in nodes]
    agents = [Agent(node, seeds, [], (*extra, *flags(node))) for node, extra in zip(nodes, store, strict=True)]
    await asyncio.gather(*(agent.start() for agent in agents))
    await all_met(agents)
    return agents


async def problems(node: Node, *checks: str) -> list[dict[str, Any]]:
    """Run `doctor` on a node, and return the findings of these checks that are not ok."""
    shell = f"{' '.join(COMMAND)} doctor --json; true"
    findings = json.loads(await node.run("sh", "-c", shell, environment={"PYTHONPATH": str(ROOT)}))
    return [each for each in findings if each["check"] in checks and each["level"] != "ok"]


async def test_the_doctors_probes_cause_no_findings_on_another_healthy_node(nodes: list[Node]) -> None:
    one, two = nodes
    assert await problems(one, "ports", "packets", "secret") == []
    assert await problems(two, "ports", "packets", "secret") == []


@pytest.mark.parametrize(
    "lost",
    [("--dport", "29991"), ("-m", "length", "--length", f"{LARGE_PACKET_BYTES}:")],
    ids=["port", "large packets"],
)
async def test_a_later_pull_does_not_retry_a_peer_that_an_earlier_pull_found_unreachable(
    lab: Lab, lost: tuple[str, ...]
) -> None:
    registry = await lab.add_registry()
    holder, downloader = await lab.add_machines(2)
    seeds = f"{holder.address}:{ROUTER_PORT}"
    agents = [
        Agent(node, seeds, [registry], ("--store", "oci-layout", "--layout-dir", str(node.directory / "layout")))
        for node in (holder, downloader)
    ]
    await asyncio.gather(*(agent.start() for agent in agents))
    await all_met(agents)
    images = [await registry.publish(f"lib/app{number}:v1", [100_000] * 4) for number in range(2)]
    for image in images:
        await pull(holder, MIRROR, registry, image)
    for image in images:
        await all_see([agents[1]], image.layers(), holder.name)
    for node in (holder, downloader):
        await drop(node, "!", "-s", lab.gateway, *lost)
    asked = []
    for image in images:
        await pull(downloader, MIRROR, registry, image)
        asked.append(agents[1].process.log().count(f"peer {holder.name} cannot serve"))
    assert asked[0] == asked[1] > 0
    # Lost packets look like a busy peer at first.
    await until(lambda: f"peer {holder.name} cannot be reached" in agents[1].process.log())
    await until(lambda: agents[1].metric("skvaller_peers_unreachable"))


@pytest.mark.parametrize("port", [29991, 29992, 29993])
async def test_a_blocked_port_is_named_on_both_sides(nodes: list[Node], port: int) -> None:
    one, two = nodes
    await drop(two, "--dport", str(port))
    [there] = await problems(one, "ports")
    assert f"{two.address}:{port} (no answer" in there["what"]
    assert f"port {port}" in there["remedy"]
    [here] = await problems(two, "ports")
    assert f"port {port} from {one.name}" in here["what"]
    assert f"port {port} of this one" in here["remedy"]


async def test_one_way_reachability_is_named_on_both_sides(nodes: list[Node]) -> None:
    one, two = nodes
    await drop(two, "-s", one.address, "--dport", "29991:29993")
    [there] = await problems(one, "ports")
    assert f"{two.address}:29991" in there["what"]
    [here] = await problems(two, "ports")
    assert f"from {one.name}" in here["what"]


@pytest.mark.release
@pytest.mark.timeout(400)
async def test_idle_agents_export_a_peer_port_that_is_closed_one_way_until_it_opens(lab: Lab) -> None:
    worker, lasting = await start(await lab.add_machines(2))

    async def exported(*counts: int) -> bool:
        return [await each.metric("skvaller_peers_unreachable") for each in (worker, lasting)] == list(counts)

    await drop(lasting.node, "--dport", "29991")
    await until(lambda: exported(1, 0), 180)
    await lasting.node.run("iptables", "-F", "INPUT")
    await until(lambda: exported(0, 0), 180)


async def test_an_expired_certificate_is_named_on_both_sides_until_it_is_renewed(lab: Lab) -> None:
    authority, nodes = trustme.CA(), await lab.add_machines(2)

    def issue(node: Node, *, expired: bool = False) -> tuple[object, ...]:
        files = write(node.directory / "tls", authority, expired=expired)
        return "--peer-certificate", files.certificate, "--peer-key", files.key, "--peer-authority", files.authority

    await start(nodes, issue)
    issue(nodes[0], expired=True)
    for node in nodes:
        [finding] = await problems(node, "ports", "tls")
        assert finding["remedy"].startswith("Renew peer_certificate")
        assert ("this node's certificate has expired" in finding["what"]) == (node is nodes[0])
    issue(nodes[0])
    assert await problems(nodes[0], "ports", "tls") == []


async def test_a_very_slow_link_is_named_on_both_sides(nodes: list[Node]) -> None:
    one, two = nodes
    await one.run("tc", "qdisc", "add", "dev", "eth0", *limit(NEXT_TO_NOTHING))

    for node, what in ((one, f"sends less than 32 kB/s to {two.name}"), (two, f"come from {one.name}")):

        async def found(node: Node = node, what: str = what) -> bool:
            await asyncio.sleep(4)  # lets the previous check's traffic drain
            return any(what in each["what"] for each in await problems(node, "rates"))

        await until(found)


async def test_registries_that_are_slow_or_silent_are_named(lab: Lab) -> None:
    registry = await lab.add_registry()
    image = await registry.publish("lib/app:v1", [300_000] * 3)
    [node] = await lab.add_machines(1)
    nowhere = f"gone.test=http://{lab.gateway}:1"
    extra = ("--store", "oci-layout", "--layout-dir", str(node.directory / "layout"))
    agent = Agent(node, "", [registry], (*extra, "--registries", f"{registry.name}={registry.url} {nowhere}"))
    await agent.start()
    await run("tc", "qdisc", "add", "dev", node.link, *limit(SLOW))
    await pull(node, MIRROR, registry, image)
    await agent.probe("v2/lib/app/manifests/v1?ns=gone.test")
    await until(lambda: "gone.test is down" in agent.process.log())  # a failure has to last
    what = [each["what"] for each in await problems(node, "registries")]
    assert any("gone.test has been down since" in each for each in what)
    assert any(f"{registry.name} sent this node only" in each for each in what)


async def test_lost_large_packets_are_named_on_both_sides_with_their_size(nodes: list[Node]) -> None:
    one, two = nodes
    await drop(one, "-m", "length", "--length", f"{LARGE_PACKET_BYTES}:")

    async def found() -> bool:
        here, there = await problems(one, "packets"), await problems(two, "packets")
        if not (here and there):
            return False
        assert "MTU" in here[0]["remedy"]
        assert f"do not arrive at {one.name}" in there[0]["what"]
        size = int("".join(filter(str.isdecimal, here[0]["what"].partition(" bytes")[0])))
        return LARGE_PACKET_BYTES - 50 < size < LARGE_PACKET_BYTES

    await until(found, 60)  # on a busy machine a response may be late for another reason
