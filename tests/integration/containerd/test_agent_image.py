"""The agent finds its own image from the mounts that containerd gives its container."""

import json

import pytest

from mirror.admin.coverage.agent_image import find_agent_image
from tests.lab.pods import create_container, pod, publish_pause


@pytest.mark.both_containerds
async def test_the_agents_image_is_that_of_one_container_in_its_own_pod(lab, tmp_path, monkeypatch):
    registry = await lab.add_registry()
    [node] = await lab.add_nodes(1)
    await publish_pause(registry, tmp_path / "pause")
    agent, sidecar = [await registry.publish(name, [1000]) for name in ("agent:1", "sidecar:1")]
    for image in (agent, sidecar):
        await node.pull(image.name)
    monkeypatch.setattr("mirror.admin.coverage.agent_image.CONTAINER", "registry-test-agent-1")

    async def found_in(container):
        mounts = json.loads(await node.ctr("containers", "info", container))["Spec"]["mounts"]
        table = tmp_path / "mountinfo"
        table.write_text("".join(f"2 1 8:1 {each['source']} {each['destination']} rw\n" for each in mounts))
        return await find_agent_image(node.socket, table)

    async with pod(node, "own") as own, pod(node, "other") as other:
        await create_container(node, own, sidecar.name)
        assert await found_in(await create_container(node, own, agent.name)) == {agent.root.digest}
        assert await found_in(await create_container(node, other, sidecar.name)) == set()
