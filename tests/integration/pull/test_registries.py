"""Real clients pull from imitations of popular registries (see `tests.lab.registries`).

podman and skopeo know only the mirror, and containerd's fallback address has no server. So every successful pull went
through the mirror.
"""

import asyncio
import shlex
from contextlib import nullcontext

import pytest

from tests.integration.agents import COMMAND, ROOT, Agent, all_see_image, start_agents
from tests.lab import Image, Lab, Login
from tests.lab.images import HERE, build
from tests.lab.node import Client, PullError
from tests.lab.registries import KINDS
from tests.lab.registries.imitation import PASSWORD, USER, Imitation
from tests.lab.registry import Scheme
from tests.lab.requirements import require

LAYERS = [200_000, 9_000_000]
"""One layer that is verified before its first byte is sent, and one that is streamed."""
CLIENTS = (("cri", "skopeo"), pytest.param(("podman",), marks=pytest.mark.release))
"""podman pulls with the same library as skopeo."""
PORT = 29996
FROM_HERE = {"PYTHONPATH": str(ROOT)}


async def publish(lab: Lab, registry: Imitation, repository: str) -> Image:
    """Publish an image for two architectures."""
    layout = lab.directory / f"image-{repository.replace('/', '-')}"
    name = f"{registry.name}/{repository}:v1"
    root = await asyncio.to_thread(build, layout, "v1", name, LAYERS, [HERE, "s390x"])
    registry.add(layout, repository, "v1", root.digest)
    return Image(name, root, layout)


@pytest.mark.parametrize("clients", CLIENTS, ids="-".join)
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
async def test_clients_get_images_on_the_first_node_and_the_second_also_without_the_registry(
    lab: Lab, kind: type[Imitation], clients: tuple[Client, ...]
) -> None:
    require("podman")
    async with kind(lab.gateway, 5000) as registry:
        one, two = nodes = await lab.add_nodes(2)
        for node in nodes:
            node.add_registry(kind.name, "http://127.0.0.1:9")
            node.login_at = f"127.0.0.1:{PORT}"
        places = ("--registries", f"{kind.name}={registry.url}", "--registry-ports", f"{kind.name}={PORT}")
        agents = await start_agents(nodes, extra=places)
        two.registries_conf.write_text("")
        await agents[1].configure_podman(kind.name, PORT)
        auth = (USER, PASSWORD) if kind.private else None

        for client in clients:
            image = await publish(lab, registry, f"library/first-{client}")
            await two.pull(image.name, client, auth)

        images = [await publish(lab, registry, f"library/{name}") for name in ("second", "alone")]
        for image in images:
            await one.pull(image.name, auth=auth)
            await all_see_image(agents, image, "n1")
        registry.exchanges.clear()
        for client in clients:
            await two.pull(images[0].name, client, auth)
        assert registry.bytes_sent(list(images[0].layers())) < 1000, "the layers came from the first node"
        await registry.stop()
        for client in clients:
            # podman and skopeo show their password only to a registry that answers, so no grant can admit them.
            is_covered = client == "cri" or not kind.private
            with nullcontext() if is_covered else pytest.raises(PullError, match="authentication required"):
                await two.pull(images[1].name, client, auth)


@pytest.mark.parametrize("scheme", ["basic", "bearer"])
async def test_containerd_logs_in_at_a_cache_that_its_hosts_toml_names(lab: Lab, scheme: Scheme) -> None:
    registry = await lab.add_registry("registry.test")
    cache = await lab.add_registry("cache.test", Login(USER, PASSWORD, scheme))
    image = await cache.publish("lib/app:v1", LAYERS)
    (node,) = await lab.add_nodes(1)
    (node.certs_d / "registry.test" / "hosts.toml").write_text(
        f'server = "{registry.url}"\n[host."{cache.url}"]\n  capabilities = ["pull", "resolve"]\n'
    )
    agent = Agent(node, "", (), ("--registries-dir", str(node.certs_d)))
    await agent.start()
    await agent.configure_containerd()
    await node.pull("registry.test/lib/app:v1", auth=(USER, PASSWORD))
    assert node.content() == image.objects()
    assert await agent.metric("skvaller_content_bytes_total", face="client", source="upstream") > sum(LAYERS)
    # The registry sees only the anonymous check whether the image is public, which the cache has refused.
    assert not [each for each in registry.exchanges if each.status == 200 or "/blobs/" in each.path]


async def test_credentials_of_containerd_never_reach_the_agent_and_the_doctor_says_so(lab: Lab) -> None:
    registry = await lab.add_registry("registry.test", Login(USER, PASSWORD))
    image = await registry.publish("lib/app:v1")
    (node,) = await lab.add_nodes(1)
    with (node.directory / "config.toml").open("a") as config:
        config.write(
            f'[plugins."io.containerd.grpc.v1.cri".registry.configs."{registry.address}".auth]\n'
            f'username = "{USER}"\npassword = "{PASSWORD}"\n'
        )
    await node.containerd.restart()
    await node.ready()
    (agent,) = await start_agents([node], registry)
    await node.pull(image.name)
    assert node.content() == image.objects()
    assert await agent.metric("skvaller_content_bytes_total", face="client", source="upstream") == 0
    places = ("--certs-dir", str(node.certs_d), "--containerd-config", str(node.directory / "config.toml"))
    printed = await node.run("sh", "-c", f"{shlex.join([*COMMAND, 'doctor', *places])}; true", environment=FROM_HERE)
    assert f"credentials for {registry.address}" in printed
    assert "imagePullSecrets" in printed
