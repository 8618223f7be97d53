"""What the agents report as saved is what the registry's own log shows, compared with a node that has no mirror."""

from tests.integration.agents import all_see
from tests.integration.ordinary import NO_MIRROR, ordinary_cluster

NAMES = {
    "tag": lambda image: image.name,
    "digest": lambda image: image.pinned,
    "tag-and-digest": lambda image: f"{image.name}@{image.root.digest}",
    "one-platform": lambda image: f"{image.name}@{image.manifest()}",
}


async def test_the_savings_agree_with_the_registrys_log_for_every_way_of_naming_an_image(lab):
    async with ordinary_cluster(lab, nodes=2) as cluster:
        registry, (first, second) = cluster.registry, cluster.agents
        [direct] = await cluster.add_nodes(side=NO_MIRROR)
        saved_bytes = saved_pulls = 0
        for way, name in NAMES.items():
            image = await registry.publish(f"team/{way}:1", [100_000])
            await direct.pull(name(image))
            direct_bytes, direct_pulls = take_log(registry, image)
            if way == "digest":  # the manifests that `explain` downloads cost as much as any others
                await first.ask(f"explain?image={name(image)}")
            await first.node.pull(name(image))
            await all_see([second], image.objects() - {image.root.digest}, first.node.name)
            await second.node.pull(name(image))
            mirrored_bytes, mirrored_pulls = take_log(registry, image)
            saved_bytes += 2 * direct_bytes - mirrored_bytes
            saved_pulls += 2 * direct_pulls - mirrored_pulls

            totals = [(await agent.ask("savings"))["here"] for agent in cluster.agents]
            assert sum(each["bytes"] - each["upstream_bytes"] for each in totals) == saved_bytes, way
            assert sum(each["pulls"] - each["upstream_pulls"] for each in totals) == saved_pulls, way
        assert await first.metric("skvaller_pulls_total", source="upstream") == len(NAMES)


def take_log(registry, image):
    """Return the bytes and the pulls that the registry has logged since the last call."""
    gets = [each for each in registry.front.requests if (each.method, each.status) == ("GET", 200)]
    size = sum(each.body_bytes for each in gets) + registry.blobs.bytes_sent()
    registry.forget()
    return size, sum(each.path.endswith(str(image.manifest())) for each in gets)
