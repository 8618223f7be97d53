"""Harbor and zot fail in parts. These imitations repeat the main rows of `tests/real_registries`."""

import asyncio
import json

import pytest

from mirror.prefetch.credentials import Login
from mirror.upstream.hangs import HANG_S
from tests.integration.agents import ROUTER_PORT, Agent, all_joined
from tests.lab import Image
from tests.lab.images import HERE, build
from tests.lab.node import PullError
from tests.lab.registries import Harbor, Zot
from tests.lab.registries.harbor import STOPPED_DATABASE
from tests.lab.registries.imitation import PASSWORD, USER

SECRET = USER, PASSWORD
BLOCKED_REGISTRY = "http://127.0.0.1:9"
PODMAN_PORT = 29996


async def publish(lab, server, name: str, *, project: str = "", platforms=(HERE, "s390x")) -> Image:
    layout = lab.directory / f"image-{len(list(lab.directory.glob('image-*')))}"
    root = await asyncio.to_thread(build, layout, "v1", f"{name}:v1", [1000], list(platforms))
    server.add(layout, project + name.partition("/")[2], "v1", root.digest)
    return Image(f"{name}:v1", root, layout)


async def cluster(lab, server, count: int, *flags):
    """Nodes that know the server under its own name, and as the cache of a registry behind a firewall."""
    nodes = await lab.add_nodes(count)
    for node in nodes:
        node.add_registry(server.name, server.url)
        (node.certs_d / "hub.test").mkdir()
        cache = f'[host."{server.url}/v2/hub"]\noverride_path = true\n'
        (node.certs_d / "hub.test" / "hosts.toml").write_text(f'server = "{BLOCKED_REGISTRY}"\n{cache}')
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    agents = [Agent(node, seeds, (), ("--registries-dir", node.certs_d, *flags)) for node in nodes]
    await asyncio.gather(*(agent.start() for agent in agents))
    for agent in agents:
        await agent.configure_containerd()
    await all_joined(agents)
    return agents


async def three_setups(lab, harbor: Harbor) -> list[tuple[Image, tuple | None]]:
    """A public project, a private one with a pull secret, and a proxy project in hosts.toml."""
    harbor.public |= {"public", "hub"}
    return [
        (await publish(lab, harbor, f"{harbor.name}/public/app"), None),
        (await publish(lab, harbor, f"{harbor.name}/private/app"), SECRET),
        (await publish(lab, harbor, "hub.test/library/app", project="hub/"), None),
    ]


async def gets(agent, image: Image, auth=None, **options) -> bool:
    try:
        await agent.node.pull(image.name, auth=auth, **options)
    except PullError:
        return False
    assert f"{image.name.removesuffix(':v1')}@{image.root.digest}" in await agent.node.images()
    return True


async def test_harbor_without_its_database_is_down_and_its_refusals_are_not(lab) -> None:
    async with Harbor(lab.gateway, 5000) as harbor:
        holder, other = await cluster(lab, harbor, 2)
        setups = await three_setups(lab, harbor)
        deleted = await publish(lab, harbor, f"{harbor.name}/deleted/app")
        for image, auth in (*setups, (deleted, SECRET)):
            await holder.pull(image, auth=auth)
        del harbor._tags["deleted/app", "v1"]
        assert not await gets(other, deleted, SECRET)
        assert not await gets(other, setups[1][0], (USER, "wrong"))
        assert " down " not in await other.command("status")

        harbor.database_error = STOPPED_DATABASE
        assert await asyncio.gather(*(gets(other, *setup) for setup in setups)) == [True] * 3
        assert "cannot use its database" in await other.command("status")
        await other.command("images", "--at-risk", *(image.name for image, _ in setups))


async def test_a_platform_that_harbor_blocks_does_not_come_from_a_peer(lab) -> None:
    async with Harbor(lab.gateway, 5000) as harbor:
        holder, other = await cluster(lab, harbor, 2)
        setups = await three_setups(lab, harbor)
        for image, auth in setups:
            await holder.pull(image, auth=auth)
            harbor.blocked |= image.objects() - {image.root.digest}
        for harbor.blocking_s in (0, 3):
            assert await asyncio.gather(*(gets(other, *setup) for setup in setups)) == [False] * 3
        harbor.blocked.clear()
        harbor.exchanges.clear()
        assert await asyncio.gather(*(gets(other, *setup) for setup in setups)) == [True] * 3
        assert not [each for each in harbor.exchanges if "/blobs/" in each.path]


async def test_the_block_holds_for_podman_and_for_nodes_that_pull_together_with_the_agents_login(lab) -> None:
    async with Harbor(lab.gateway, 5000) as harbor:
        logins = lab.directory / "logins.json"
        entry = {"auth": Login(*SECRET).header.removeprefix("Basic ")}
        logins.write_text(json.dumps({"auths": {harbor.url: entry}}))
        flags = "--registry-auth-file", str(logins), "--registry-ports", f"{harbor.name}={PODMAN_PORT}"
        holder, *others = await cluster(lab, harbor, 3, *flags)
        image = await publish(lab, harbor, f"{harbor.name}/private/app")
        await holder.pull(image)
        node = others[0].node
        node.login_at = f"127.0.0.1:{PODMAN_PORT}"
        node.registries_conf.write_text("")
        await others[0].configure_podman(harbor.name, PODMAN_PORT)
        harbor.blocked |= image.objects() - {image.root.digest}
        assert await asyncio.gather(*(gets(each, image) for each in others)) == [False, False]
        with pytest.raises(PullError, match="a policy of Harbor blocks"):
            await node.pull(image.name, "skopeo", SECRET)
        harbor.blocked.clear()
        assert await gets(others[1], image)
        await node.pull(image.name, "skopeo", SECRET)


@pytest.mark.release
async def test_a_held_tag_gets_its_last_known_image_behind_harbor_but_not_behind_a_zot_that_copies(lab) -> None:
    async def held_by_harbor(agent, setups) -> None:
        assert await asyncio.gather(*(gets(agent, *setup) for setup in setups)) == [True] * 3

    async def copied_by_zot(agent, new: Image) -> None:
        pull = asyncio.create_task(gets(agent, new))
        await asyncio.wait([pull], timeout=HANG_S - 15)
        zot.is_copying = False
        assert await pull

    async with Harbor(lab.gateway, 5000) as harbor, Zot(lab.gateway, 5002) as zot:
        holder, other = await cluster(lab, harbor, 2, "--registries", f"{zot.name}={zot.url}")
        setups = await three_setups(lab, harbor)
        for agent in (holder, other):
            agent.node.add_registry(zot.name, zot.url)
            await agent.configure_containerd()
        for image, auth in (*setups, (await publish(lab, zot, f"{zot.name}/app"), None)):
            await holder.pull(image, auth=auth)
        new = await publish(lab, zot, f"{zot.name}/app")
        harbor.registry_hangs = zot.is_copying = True
        await asyncio.gather(held_by_harbor(other, setups), copied_by_zot(other, new))
