"""The images and savings that the live page shows, on nodes with containerd."""

from tests.integration.agents import all_see_image, start_agents
from tests.lab import Lab
from tests.waiting import until

MEGABYTE = 1_000_000


async def test_a_node_without_images_reports_the_clusters_images_and_savings(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test")
    nodes = await lab.add_nodes(3)
    agents = await start_agents(nodes, registry)
    image = await registry.publish("lib/app:v1", [MEGABYTE, 9 * MEGABYTE], architectures=["amd64", "arm64"])
    await nodes[0].pull(image.name, via="ctr")  # with the manifests for the other architecture

    async def listed(on: int) -> bool:
        rows = (await agents[2].ask("images"))["images"]
        assert [row["name"] for row in rows] in ([], [image.name])
        return bool(rows) and rows[0]["nodes"] == on and rows[0]["size"] is not None

    await until(lambda: listed(1))
    await all_see_image(agents, image, "n1")
    await nodes[1].pull(image.name, via="cri")
    await until(lambda: listed(2))
    (row,) = (await agents[2].ask("images"))["images"]
    assert image.size() < row["size"] < image.size() + 10_000, "the layers and the configuration"
    assert not row["here"]

    savings = await agents[2].ask("savings")
    assert savings["told"] == 3
    assert savings["here"]["saved_bytes"] == savings["here"]["pulls"] == 0
    assert image.size() <= savings["cluster"]["saved_bytes"] < 1.1 * image.size()
    assert savings["cluster"]["saved_pulls"] == 1
