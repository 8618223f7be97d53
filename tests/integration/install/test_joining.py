"""An agent that cannot join logs why, and the agents that refuse it log its address."""

import pytest

from tests.integration.agents import ROUTER_PORT, Agent, all_met
from tests.lab import Lab
from tests.waiting import until

REASON_S = 10.0


def agents_of(lab: Lab, *flags: str, secret: bytes | None = None) -> list[Agent]:
    """Two agents, the second of which has these flags and this secret."""
    first, second = lab.nodes
    store = ("--store", "oci-layout", "--layout-dir")
    agents = [Agent(first, "", [], (*store, first.directory / "layout"))]
    seeds = f"{first.address}:{ROUTER_PORT}"
    agents.append(Agent(second, seeds, [], (*store, second.directory / "layout", *flags)))
    if secret is not None:
        (second.directory / "secret").write_bytes(secret)
    return agents


async def logged(agent: Agent, text: str) -> None:
    async def said() -> bool:
        return text in agent.process.log()

    try:
        await until(said, REASON_S)
    except TimeoutError:
        pytest.fail(f"{text!r} is not in the log:\n{agent.process.log()}", pytrace=False)


async def test_a_different_secret_is_logged_on_both_sides(lab: Lab) -> None:
    await lab.add_machines(2)
    first, second = agents_of(lab, secret=bytes(range(100, 150)))
    await first.start()
    await second.start()
    await logged(second, f"alone: {first.node.address}:{ROUTER_PORT} has another secret")
    await logged(first, f"refused as a member: {second.node.address} does not have this cluster's secret")
    assert "PROBLEM: No other node is known" in await second.command("status")
    assert f"warning: The agent refuses a new member: {second.node.address}" in await first.command("status")


async def test_a_different_cluster_name_is_logged_on_both_sides(lab: Lab) -> None:
    await lab.add_machines(2)
    first, second = agents_of(lab, "--cluster", "other")
    await first.start()
    await second.start()
    await logged(second, "is probably not 'other'")
    await logged(first, "'n2' is of the cluster 'other', not 'skvaller'")


async def test_an_unresponsive_seed_is_logged_and_joined_once_it_responds(lab: Lab) -> None:
    await lab.add_machines(2)
    first, second = agents_of(lab)
    await second.start()
    await logged(second, f"alone: {first.node.address}:{ROUTER_PORT} does not answer")
    await first.start()
    await all_met([first, second])
    await logged(second, "has joined the cluster: it knows n1")


async def test_a_first_node_that_is_its_own_seed_logs_no_join_problem(lab: Lab) -> None:
    [node] = await lab.add_machines(1)
    places = ("--store", "oci-layout", "--layout-dir", node.directory / "layout")
    agent = Agent(node, f"localhost:{ROUTER_PORT},{node.address}:{ROUTER_PORT}", [], places)
    await agent.start()
    with pytest.raises(TimeoutError):
        await until(lambda: _said(agent, "alone"), 8)


async def _said(agent: Agent, text: str) -> bool:
    return text in agent.process.log()


async def test_an_agent_that_restarts_while_its_only_seed_is_down_rejoins_through_known_members(lab: Lab) -> None:
    nodes = await lab.add_machines(3)
    agents = [
        Agent(
            node,
            f"{nodes[0].address}:{ROUTER_PORT}" if node is not nodes[0] else "",
            [],
            ("--store", "oci-layout", "--layout-dir", node.directory / "layout"),
        )
        for node in nodes
    ]
    for agent in agents:
        await agent.start()
    await all_met(agents)
    seed, other, restarted = agents  # the last to start knows both others when it first saves its members

    async def remembered() -> bool:
        met = restarted.node.directory / "epoch.met"
        return met.exists() and other.node.address in met.read_text()

    await until(remembered)
    for agent in (seed, restarted):
        await agent.process.stop()
    await restarted.start()
    await all_met([restarted, other])
