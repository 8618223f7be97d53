"""Images that ran before the install get their layers back, on nodes whose containerd discards layers."""

import asyncio
import base64
import json
import sys

import pytest

from tests.integration.agents import ROUTER_PORT, Agent, all_joined, all_see
from tests.integration.impatient import IMPATIENT
from tests.integration.ordinary import CHECKOUT, ordinary_cluster
from tests.lab.hosted_registry import LOGIN
from tests.lab.pods import create_container, pod, publish_pause
from tests.lab.process import CommandError
from tests.lab.registries.imitation import Imitation
from tests.lab.registry import Login
from tests.waiting import until

PINS = "SKVALLER_CONTAINERD_PIN_BYTES_MAX"


@pytest.mark.both_containerds
@pytest.mark.timeout(300)
async def test_a_prefetch_restores_the_layers_of_a_running_image_or_says_why_it_cannot(lab):
    async with ordinary_cluster(lab, nodes=1, values="eks.yaml", disk_percent=82) as cluster:
        await cluster.add_nodes(side=CHECKOUT, values="", discard_unpacked_layers=True)
        registry, (fresh, agent) = cluster.registry, cluster.agents
        node = agent.node
        await publish_pause(registry, node.directory / "pause")
        registry.hide("team/shop")
        shop = await registry.publish("team/shop:v1", [3_000_000, 3_000_000])
        large = await registry.publish("team/large:v1", [6_000_000])

        async def prefetch(name: str) -> str:
            printed = await agent.command("prefetch", name, "--nodes", node.name, "--wait")
            await node.collect_garbage()
            return printed

        async with pod(node, "shop") as running:
            for image in (shop, large):
                await node.pull(image.name, auth=LOGIN)
            await create_container(node, running, shop.name)
            await node.collect_garbage()
            await registry.publish("team/shop:v1")  # the tag moves on
            registry.forget()
            assert "containerd_pin_bytes_max is 0" in await prefetch(shop.name)

            auth_file = node.directory / "auth.json"
            auth_file.write_text('{"auths": {}}')
            agent.environment |= {PINS: "10M", "SKVALLER_PREFETCH_AUTH_FILE": str(auth_file)}
            await agent.update(agent.code)
            assert "cannot serve the layers to other nodes: the registry" in await prefetch(shop.pinned)
            assert not shop.layers().keys() & node.content()

            login = {"auth": base64.b64encode(":".join(LOGIN).encode()).decode()}
            auth_file.write_text(json.dumps({"auths": {registry.name: login}}))
            [line] = (await prefetch(shop.name)).splitlines()
            assert "1 fetched it" in line
            assert "would have to be at least 13 MB" in await prefetch(large.name)
            assert (registry.copies(shop), registry.copies(large)) == (1, 0)

            await agent.update(agent.code)
            assert (await prefetch(shop.pinned)).strip() == "1 of 1 nodes have it; none had to fetch it"
            for number in range(2):  # together, they would displace the running image
                job = await registry.publish(f"team/job:v{number}", [3_000_000])
                await node.pull(job.name)
            await node.collect_garbage()
            assert shop.objects() <= node.content()
            await all_see(cluster.agents, shop.layers(), node.name)
            async with registry.front.failing(503):
                await fresh.node.pull(shop.pinned, auth=LOGIN)


@pytest.mark.timeout(300)
async def test_spare_copies_include_the_layers_that_nodes_have_only_unpacked(lab):
    registry, private = await lab.add_registry(), await lab.add_registry("private.test", Login(*LOGIN))
    user, spare = nodes = await lab.add_nodes(2)
    await publish_pause(registry, user.directory / "pause")
    old = await registry.publish("lib/old:v1")
    base = await private.publish("lib/secret:v1", [100_000])
    for node in nodes:
        node.configure(discard_unpacked_layers=True)
        await node.containerd.stop()
        await node.start()
    await user.pull(old.name)
    await spare.pull(base.name, auth=LOGIN)
    secret = await private.publish("lib/secret:v1", [100_000, 200_000])
    await user.pull(secret.name, via="ctr", auth=LOGIN)  # ctr discards nothing
    for node in nodes:
        await node.collect_garbage()
    assert base.layers().keys() < secret.layers().keys() - spare.content()
    assert not old.layers().keys() & user.content()

    flags = ("--prefetch-copies=2", "--containerd-pin-bytes-max=1G", "--prefetch-disk-percent-max=100")
    impatient = (sys.executable, "-m", "tests.integration.impatient")
    agents = [
        Agent(node, f"{user.address}:{ROUTER_PORT}", [registry, private], flags, within=impatient) for node in nodes
    ]
    await asyncio.gather(*(each.start() for each in agents))
    await asyncio.gather(*(each.configure_containerd() for each in agents))
    await all_joined(agents)
    async with pod(user, "only") as only:
        for image in (old, secret):
            await create_container(user, only, image.name)

        async def has_copies() -> bool:
            for node in nodes:
                if "skvaller-prefetch" in await node.ctr("leases", "ls"):
                    return False
                await node.collect_garbage()
            return all(old.objects() | secret.objects() <= node.content() for node in nodes)

        await until(has_copies, 60)


class OnDemand(Imitation):
    """A cache that has no layers until it is asked for a manifest."""

    name = "cache.test"
    is_filled = False

    async def manifest(self, request, data, digest):
        self.is_filled = True
        return await super().manifest(request, data, digest)

    async def blob(self, request, data, digest):
        return await super().blob(request, data, digest) if self.is_filled else self.unknown(request)


@pytest.mark.parametrize("is_spare_copy", [False, True], ids=["restore", "spare copy"])
async def test_layers_come_back_from_a_cache_that_fetches_an_image_on_demand(lab, is_spare_copy):
    [node] = await lab.add_nodes(1)
    image = await (await lab.add_registry()).publish("team/app:v1")
    async with OnDemand(lab.gateway, 5100) as cache:
        cache.add(image.layout, "team/app", "v1", image.root.digest)
        name = f"{cache.name}/team/app:v1"
        node.add_registry(cache.name, cache.url)
        await node.pull(name)
        await node.ctr("content", "rm", *map(str, image.layers()))
        cache.is_filled = False
        copies = ("--prefetch-copies=1", f"--prefetch-copies-images={name}") if is_spare_copy else ()
        flags = ("--containerd-pin-bytes-max=1G", *copies)
        agent = Agent(node, f"{node.address}:{ROUTER_PORT}", [cache], flags, within=IMPATIENT)
        await agent.start()
        await agent.configure_containerd()
        if not is_spare_copy:
            await agent.command("prefetch", "--restore", name, f"--secret-file={node.directory}/secret")
        await until(lambda: image.objects() <= node.content(), 60)


@pytest.mark.timeout(300)
async def test_a_restore_gives_a_private_image_no_name_that_any_pod_could_use(lab):
    async with ordinary_cluster(lab, nodes=1, values="", disk_percent=40, side=CHECKOUT) as cluster:
        registry = cluster.registry
        [agent] = cluster.agents
        node = agent.node
        registry.hide("team/shop")
        private = await registry.publish("team/shop:v1")
        public = await registry.publish("team/web:v1")
        auth_file = node.directory / "auth.json"
        login = {"auth": base64.b64encode(":".join(LOGIN).encode()).decode()}
        auth_file.write_text(json.dumps({"auths": {registry.name: login}}))
        agent.environment |= {"SKVALLER_PREFETCH_AUTH_FILE": str(auth_file)}
        await agent.update(agent.code)

        await agent.command("prefetch", "--restore", public.name)
        with pytest.raises(CommandError, match=r"every pod .* containerd\.pinBytesMax"):
            await agent.command("prefetch", "--restore", private.name)
        assert not private.objects() & node.content()

        agent.environment |= {PINS: "100M"}
        await agent.update(agent.code)
        await agent.command("prefetch", "--restore", private.name)
        assert private.objects() <= node.content()
        names = await node.ctr("images", "list", "--quiet")
        assert (public.name in names, "team/shop" in names) == (True, False)
