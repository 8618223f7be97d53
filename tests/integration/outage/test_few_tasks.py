"""An agent keeps working when it can start no more threads or processes."""

import pytest

from tests.integration.agents import CLIENT_PORT, Agent
from tests.lab import Lab
from tests.lab.control_group import task_limit


@pytest.mark.parametrize("more", [0, 2])
async def test_the_first_dns_lookup_needs_no_new_thread(lab: Lab, more: int) -> None:
    (node,) = await lab.add_machines(1)
    store = ("--store", "oci-layout", "--layout-dir", node.directory / "layout")
    agent = Agent(node, "", [], (*store, "--registries", "registry.test=http://localhost:9"))
    await agent.start()
    assert agent.process.pid is not None
    with task_limit(agent.process.pid, more):
        url = f"http://127.0.0.1:{CLIENT_PORT}/v2/lib/app/manifests/v1?ns=registry.test"
        said = await node.run("curl", "--silent", "--max-time", "20", "--write-out", "%{http_code}", url)
    assert said.endswith("503"), said
    assert agent.process.running
