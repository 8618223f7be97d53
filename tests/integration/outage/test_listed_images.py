"""Private images that no node has ever run are pulled by tag in an outage, because they are listed."""

import json

import pytest

from tests.integration.agents import ROUTER_PORT, Agent, all_joined, all_see_image
from tests.integration.impatient import IMPATIENT
from tests.lab.credential_provider import CredentialProvider
from tests.lab.hosted_registry import LOGIN
from tests.lab.registry import Login
from tests.support.saved_tags import has_saved_tags
from tests.support.workload_lists import write_list
from tests.waiting import until


@pytest.mark.timeout(600)
async def test_listed_images_get_their_own_logins_and_outlive_the_node_that_fetched_them(lab):
    cloud, vendor = registries = [await lab.add_registry(f"{name}.test", Login(*LOGIN)) for name in ("cloud", "vendor")]
    job = await cloud.publish("team/job:latest", [1000])
    tool, secret = await vendor.publish("lib/tool:1", [2000]), await vendor.publish("lib/secret:1", [3000])
    provider = CredentialProvider(lab.directory / "provider", {cloud.name: LOGIN})
    auth_file, workloads = lab.directory / "auth.json", lab.directory / "workloads.json"
    auth_file.write_text(json.dumps({"auths": {vendor.name: {"username": LOGIN[0], "password": LOGIN[1]}}}))
    flags = (
        *("--prefetch-copies=2", f"--prefetch-copies-images={tool.name}", f"--prefetch-workloads-file={workloads}"),
        *(f"--prefetch-provider={provider.path}", f"--prefetch-provider-images={cloud.name}"),
        *(f"--prefetch-auth-file={auth_file}", "--disk-free-min=0"),
    )
    nodes = await lab.add_nodes(2)
    old, new = (Agent(each, f"{nodes[0].address}:{ROUTER_PORT}", registries, flags, within=IMPATIENT) for each in nodes)

    async def has(agent, *images):
        await until(lambda: all(each.objects() <= agent.node.content() for each in images), 180)

    await old.start()
    await old.configure_containerd()
    write_list(workloads, [secret.name, job.name], [f"{cloud.name}/team/job:deleted"])
    await has(old, job, tool, secret)
    await until(lambda: "job:deleted gets no spare copy: the registry does not have it" in old.process.log())
    assert not await old.node.images()

    moved = await cloud.publish("team/job:latest", [4000])
    await old.node.pull(moved.name, auth=LOGIN)
    await old.node.pull(tool.name, auth=LOGIN)  # the copy has given no pod a grant
    for registry in registries:
        await registry.stop()
    await new.start()
    await new.configure_containerd()
    await all_joined([old, new])
    await has(new, moved, tool)
    await until(lambda: has_saved_tags(new.node, moved, tool))
    await old.process.stop()
    for image in (moved, tool):
        await all_see_image([new], image, new.node.name)
        await new.node.pull(image.name, auth=LOGIN)
        assert image.pinned in await new.node.images()
