"""A node group is upgraded by replacing it, so new lasting nodes copy from agents of the last release."""

import json

import pytest

from tests.integration.agents import ROUTER_PORT, Agent, all_joined
from tests.integration.ordinary import CHECKOUT, LAST_RELEASE, code_of
from tests.lab.images import HERE, build
from tests.lab.registry import Login
from tests.support.saved_tags import has_saved_tags
from tests.support.workload_lists import write_list
from tests.waiting import until

LOGIN = ("me", "secret")
PUSHED = "skvaller.internal/tool:1"


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_private_changed_and_pushed_images_outlast_the_old_node_a_restart_and_the_registry(lab):
    registry, nodes = await lab.add_registry("private.test", Login(*LOGIN)), await lab.add_nodes(2)
    logins, workloads = lab.directory / "logins.json", lab.directory / "workloads.json"
    logins.write_text(json.dumps({"auths": {registry.address: {"username": LOGIN[0], "password": LOGIN[1]}}}))

    async def start(node, side):
        flags = (
            *("--prefetch-copies=1", "--prefetch-copies-nodes=*", f"--prefetch-workloads-file={workloads}"),
            *("--push=true", f"--push-dir={node.directory / 'pushed'}", "--prefetch-rollouts=true"),
            *(f"--registry-auth-file={logins}", "--disk-free-min=0"),
        )
        agent = Agent(node, f"{nodes[0].address}:{ROUTER_PORT}", [registry], flags, code_of(side))
        await agent.start()
        await agent.configure_containerd()
        return agent

    earlier = await registry.publish("team/app:stable", [12_000_000])
    write_list(workloads, [earlier.name, PUSHED])
    old = await start(nodes[0], LAST_RELEASE)
    await old.pull(earlier, auth=LOGIN)
    current = await registry.publish("team/app:stable", [12_000_001, 1000])
    await old.pull(current, auth=LOGIN)
    pushed = build(lab.directory / "tool", "built", "tool", [1_000_000], [HERE]).digest
    secret = f"--secret-file={old.node.directory / 'secret'}"
    await old.command("load", str(lab.directory / "tool"), "--name=tool:1", secret)

    registry.forget()
    new = await start(nodes[1], CHECKOUT)
    await all_joined([old, new])

    async def is_complete():
        return any(each["missing_copies"].get(new.node.name) == 0 for each in (await new.ask("running"))["space"])

    await until(is_complete, 200)
    assert current.objects() <= new.node.content()
    assert new.node.content().isdisjoint(earlier.layers())
    assert not any(map(registry.requests_for, current.layers()))
    await until(lambda: has_saved_tags(new.node, current))
    await old.command("drain", secret)
    await registry.stop()
    await old.process.stop()

    await new.update(code_of(CHECKOUT))
    await new.node.pull(current.name, auth=LOGIN)
    await new.node.pull(PUSHED)
    assert {current.pinned, f"skvaller.internal/tool@{pushed}"} <= set(await new.node.images())
