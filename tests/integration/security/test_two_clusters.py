"""Two clusters share a secret and reach each other by mistake. Each has a different registry under the same name."""

import asyncio

import pytest

from mirror.core.oci import OCI_MANIFEST
from tests.integration.agents import CLIENT_PORT, READY_TIMEOUT_S, ROUTER_PORT, Agent, all_met, all_see_tag
from tests.integration.diagnose.doctor import doctor
from tests.lab import Lab
from tests.waiting import until

pytestmark = pytest.mark.timeout(180)
URL = f"http://127.0.0.1:{CLIENT_PORT}/v2/lib/app/manifests/v1?ns=registry.test"
ASK = ("curl", "--silent", "--header", f"Accept: {OCI_MANIFEST}", URL)


@pytest.mark.parametrize("apart", [False, True])
async def test_the_doctor_reports_two_clusters_that_merged_and_a_cluster_name_keeps_them_apart(
    lab: Lab, *, apart: bool
) -> None:
    ours, theirs = await lab.add_registry("registry.test"), await lab.add_registry("other.test")
    images = [await registry.publish("lib/app:v1", [1000]) for registry in (ours, theirs)]
    assert images[0].root != images[1].root
    nodes = await lab.add_machines(2)
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    agents = [
        Agent(
            node,
            seeds,
            [],
            (
                *("--registries", f"registry.test={registry.url}", "--store", "oci-layout"),
                *("--layout-dir", node.directory / "layout"),
                *(("--cluster", registry.name) if apart else ()),
            ),
        )
        for node, registry in zip(nodes, (ours, theirs), strict=True)
    ]
    await asyncio.gather(*(agent.start() for agent in agents))
    if not apart:
        await all_met(agents)
    for agent, image in zip(agents, images, strict=True):
        if apart or agent is agents[0]:
            assert str(next(iter(image.layers()))) in await agent.node.run(*ASK)

    async def has_heard_of_the_other_cluster() -> bool:
        return bool((await agents[1].ask("status"))["gossip"]["dropped"].get("cluster"))

    if apart:
        await until(has_heard_of_the_other_cluster, READY_TIMEOUT_S)
    else:
        await all_see_tag(agents, images[0].name, images[0].root.digest)
    _, findings = await doctor(nodes[1])
    messages = [finding["what"] for each in findings.values() for finding in each]
    assert any("from another registry of that name" in each for each in messages) is not apart
    assert any("another cluster name" in each for each in messages) is apart
