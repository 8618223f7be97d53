"""The agent resolves a registry's name as the node's runtime does."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_a_running_agent_sees_an_edit_of_the_nodes_etc_hosts(start_cluster, tmp_path):
    cluster = await start_cluster(1, as_installed=False)
    [node] = cluster.nodes
    hosts = tmp_path / "hosts"
    hosts.write_text(await node.inside("cat", "/etc/hosts"))
    await node.inside("mount", "--bind", hosts, "/etc/hosts")
    await cluster.install(**{"seeding.service": False, "seeding.lease": True})
    await cluster.ready()
    with hosts.open("a") as file:
        file.write("127.0.0.2 moved.test\n")
    [agent] = await node.processes_of("serve")
    assert "moved.test" in Path(f"/proc/{agent}/root/etc/hosts").read_text()
