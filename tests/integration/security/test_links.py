"""An image can list another team's objects. That opens no more than containerd does without a mirror."""

import json

import pytest

from mirror.core.oci import OCI_INDEX, OCI_MANIFEST
from tests.integration.agents import CLIENT_PORT, ROUTER_PORT, Agent, all_joined, all_see_image
from tests.integration.security.requests import ask, listing, registry_that_says_yes
from tests.lab import Lab, Login, PullError
from tests.lab.images import HERE
from tests.waiting import until

LOGIN = ("alice", "correct horse")
LOCAL = f"http://127.0.0.1:{CLIENT_PORT}"
PUSHED = "skvaller.internal/app"


async def test_without_a_mirror_containerd_unpacks_a_stored_layer_for_any_image_that_lists_it(lab: Lab) -> None:
    registry = await lab.add_registry("private.test", Login(*LOGIN))
    image = await registry.publish("team/app:v1", [1000, 2000])
    holder, other = nodes = await lab.add_nodes(2)
    await holder.pull(image.name, auth=LOGIN)
    *_, (layer, size) = image.layers().items()
    async with registry_that_says_yes(lab.gateway, 7000, listing(layer, size, diff_ids=[layer])):
        for node in nodes:
            node.add_registry("evil.test", f"http://{lab.gateway}:7000")
        await holder.pull("evil.test/x/y:v1")
        with pytest.raises(PullError):
            await other.pull("evil.test/x/y:v1")
    assert str(layer) in await holder.ctr("snapshots", "list")


async def test_a_push_that_lists_a_private_image_opens_nothing_even_if_every_node_prefetches_it(lab: Lab) -> None:
    registry = await lab.add_registry("private.test", Login(*LOGIN))
    private = await registry.publish("team/app:v1", [1000])
    own = await registry.publish("own/app:v1", [2000])
    holder, _ = nodes = await lab.add_nodes(2)
    places = f"{registry.name}={registry.url} evil.test=http://{lab.gateway}:7000,authorize=open"
    agents = []
    for node in nodes:
        flags = ["--push", "true", "--push-dir", node.directory / "pushed", "--registries", places]
        agents.append(agent := Agent(node, f"{holder.address}:{ROUTER_PORT}", (), flags))
        await agent.start()
        await agent.command("configure", "--certs-dir", str(node.certs_d), "--registry", f"skvaller.internal={LOCAL}")
    await all_joined(agents)
    await holder.pull(private.name, auth=LOGIN)
    await all_see_image(agents, private, holder.name)

    pusher = agents[1]
    secret = "--secret-file", str(pusher.node.directory / "secret")
    await pusher.command("load", str(own.layout), "--image", "own-app-v1", "--name", "app:own", *secret)
    entries = [
        {"mediaType": OCI_MANIFEST, "digest": str(image.root.digest), "size": image.root.size}
        | {"platform": {"os": "linux", "architecture": architecture}}
        for image, architecture in ((own, HERE), (private, "riscv64"))
    ]
    index = json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries})
    token = (await pusher.command("token", *secret)).strip()
    put = "--request", "PUT", "--user", f"push:{token}", "--header", f"Content-Type: {OCI_INDEX}", "--data", index
    await pusher.node.run("curl", "--silent", "--fail", *put, f"{LOCAL}/v2/{PUSHED}/manifests/v1?partial=true")
    await pusher.command("prefetch", f"{PUSHED}:v1", "--wait", *secret)

    async def is_linked() -> bool:
        return "skvaller.internal" in await holder.ctr("content", "ls", f"digest=={own.root.digest}")

    await until(is_linked)
    async with registry_that_says_yes(lab.gateway, 7000, {}):
        for node in nodes:
            assert (await ask(node, f"x/y/manifests/{own.root.digest}", "evil.test"))[0] == 200
            for digest in private.objects():
                for name, path in (("evil.test", "x/y"), ("skvaller.internal", "app")):
                    for kind in "manifests", "blobs":
                        assert (await ask(node, f"{path}/{kind}/{digest}", name))[0] == 404, (node.name, name, digest)
