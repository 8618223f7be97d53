"""The outage guide's last step finds the faults of nodes that the outage check cannot see."""

import re
from functools import partial

import pytest

from tests.k8s.cluster.cluster import START_S_MAX
from tests.lab.firewall import drop
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_the_check_of_the_nodes_finds_a_closed_port_an_unused_mirror_and_a_missing_agent(cluster, tmp_path):
    first, second, bare = cluster.nodes
    doctors, count = (partial(cluster.follow, "guides/outages.md", "Check the nodes", tmp_path, n) for n in range(2))
    await cluster.plane.kubectl("label", "node", first.name, second.name, "pool=main")
    seed = f"{first.node.address}:29993"
    await cluster.install(**{"seeding.service": False, "seeds[0]": seed, "nodeSelector.pool": "main"})
    await cluster.ready()
    await cluster.command(first, "images", "--at-risk", "--wait")
    assert (await count()).strip() == "2 agents, 3 nodes"

    await cluster.plane.kubectl("label", "node", bare.name, "pool=main")
    await cluster.rolled_out()

    async def is_well():
        # On a busy machine, the agents really are short of CPU.
        printed = re.sub(".* cpu: .*", "", await doctors()) + await count()
        return printed.strip() == "3 agents, 3 nodes"

    await until(is_well, START_S_MAX)

    await drop(first.node, "-s", second.node.address, "--dport", "29991")
    (bare.node.certs_d / "_default" / "hosts.toml").unlink()
    pods, found = await cluster.agents(), await doctors()
    assert re.search(f"(?i){pods[second.name]['metadata']['name']} warning +ports: .*{first.node.address}:29991", found)
    assert re.search(f"{pods[bare.name]['metadata']['name']} \\w+ +(hosts|probe):", found)
