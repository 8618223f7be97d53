"""A new lasting node copies from its peers, lets pods go first, and leaves the registry alone."""

import pytest

from tests.integration.agents import ROUTER_PORT, Agent, all_joined
from tests.lab.links import limit
from tests.lab.process import CommandError
from tests.support.saved_tags import has_saved_tags
from tests.support.workload_lists import write_list
from tests.waiting import until

pytestmark = pytest.mark.timeout(600)


async def copying(lab):
    """Return the old and the new agent, the registry and the image, in the middle of the image's extra copy."""
    registry, nodes, workloads = await lab.add_registry(), await lab.add_nodes(2), lab.directory / "workloads.json"
    image = await registry.publish("team/job:1", [12_000_000, 12_000_001])
    write_list(workloads, [image.name])
    flags = (
        "--prefetch-copies=1",
        "--prefetch-copies-nodes=*",
        f"--prefetch-workloads-file={workloads}",
        "--disk-free-min=0",
    )
    old, new = (Agent(each, f"{nodes[0].address}:{ROUTER_PORT}", [registry], flags) for each in nodes)
    await old.start()
    await old.configure_containerd()
    await old.pull(image)
    await limit(old.node, 1)
    registry.forget()
    await new.start()
    await new.configure_containerd()
    await all_joined([old, new])
    await until(lambda: image.root.digest in new.node.content(), 100)
    return old, new, registry, image


async def test_an_extra_copy_pauses_for_a_pod_and_outlasts_a_restart_and_the_check_shows_when_it_is_complete(lab):
    old, new, registry, image = await copying(lab)
    drained = await registry.publish("team/dns:1", [1000])
    await new.node.pull(drained.name)
    assert "gives way to a pod's pull" in new.process.log()
    try:
        report = await old.command("images", "--at-risk")
    except CommandError as error:  # the copy fills the slow link, so the new node's test pull may not report in time
        report = str(error)
        assert "exit status 3" in report
    assert f"{new.node.name} lacks 1 image" in report
    await new.process.stop()
    await limit(old.node, 1000)
    await new.start()

    async def is_complete():
        return any(each["missing_copies"].get(new.node.name) == 0 for each in (await old.ask("running"))["space"])

    await until(is_complete, 100)
    assert not any(map(registry.requests_for, image.objects()))
    await until(lambda: has_saved_tags(new.node, image))
    await registry.stop()
    await old.process.stop()
    await new.node.pull(image.name)
    assert image.pinned in await new.node.images()


async def test_an_extra_copy_does_not_continue_at_the_registry_when_its_holder_dies(lab):
    old, new, registry, image = await copying(lab)
    await old.process.kill()

    async def has_stopped():
        return "pulling" not in str(await new.ask("prefetch"))

    await until(has_stopped, 100)
    assert not any(map(registry.requests_for, image.layers()))
    await new.node.pull(image.name)
    assert image.pinned in await new.node.images(), "a pod's pull still uses the registry"
