"""A registry sees the pulls that the cluster serves, so that its retention rules keep those images."""

from tests.integration.agents import all_see_image
from tests.integration.ordinary import CHECKOUT, NO_MIRROR, ordinary_cluster
from tests.lab.hosted_registry import LOGIN
from tests.waiting import until


async def test_the_registry_sees_a_download_of_each_held_manifest_and_fewer_requests_than_without_the_mirror(lab):
    async with ordinary_cluster(lab, nodes=0) as cluster:
        await cluster.add_nodes(chart_set=("config=[registries.'*']\nreport_pulls = false",))  # the holder
        [node], [plain] = await cluster.add_nodes(side=CHECKOUT), await cluster.add_nodes(side=NO_MIRROR)
        registry, holder = cluster.registry, cluster.nodes[0]
        registry.hide("team/private")
        new, public, private = images = [
            await registry.publish(f"team/{name}:v1") for name in ("new", "public", "private")
        ]
        for image in (private, public):
            await holder.pull(image.name, auth=LOGIN)
            await all_see_image(cluster.agents, image, holder.name)

        def downloads():
            served = [each.path for each in registry.front.requests if (each.method, each.status) == ("GET", 200)]
            return sorted(path.rpartition("/")[2] for path in served if "/manifests/" in path)

        expected = sorted(str(digest) for image in images for digest in (image.root.digest, image.manifest()))
        requests = []
        for each in (plain, node):
            registry.forget()
            await each.pull(new.name)
            await each.pull(public.pinned)
            await until(lambda: len(downloads()) >= 4)  # by then, the holder no longer shares its answer for the tag
            await each.pull(private.name, auth=LOGIN)
            await until(lambda: len(downloads()) >= len(expected))
            assert downloads() == expected
            requests.append(len(registry.front.requests) + len(registry.tokens.requests))
        assert requests[1] < requests[0]
