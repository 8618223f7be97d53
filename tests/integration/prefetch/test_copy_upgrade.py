"""An agent takes over the spare copies of 0.7.0, which were images or staged, and treats them like its own."""

import sys

import pytest

from tests.integration.agents import ROOT, ROUTER_PORT, Agent, all_joined
from tests.integration.containerd.pinning import leased
from tests.integration.ordinary import code_of
from tests.integration.prefetch.progress import staged
from tests.lab.disk import fill_disk, mount_disk
from tests.lab.pods import create_container, pod, publish_pause
from tests.lab.registry import Login
from tests.lifecycle.versions import V0_7
from tests.waiting import until

LOGIN = ("ann", "secret")
IMPATIENT = (sys.executable, "-m", "tests.integration.impatient")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("pin_limit", ["100K", pytest.param("0", marks=pytest.mark.release)])
async def test_old_copies_survive_an_upgrade_and_only_a_restored_image_makes_way_for_a_prefetch(lab, pin_limit):
    registry, private = await lab.add_registry(), await lab.add_registry("private.test", Login(*LOGIN))
    user, lasting = nodes = await lab.add_nodes(2)
    await lasting.containerd.stop()
    await mount_disk(lasting.root, 100_000_000)
    await lasting.start()
    await publish_pause(registry, user.directory / "pause")
    public, secret = await registry.publish("lib/app:1", [500_000]), await private.publish("lib/secret:1", [500_000])
    # `tool` takes 2 MB with its snapshot. If that is written between two checks of the disk, its job expects 4 MB more.
    # Releasing `idle` must free those 6 MB, and the 3 MB by which the disk will be above the limit.
    idle, tool = await registry.publish("lib/idle:1", [12_000_000]), await registry.publish("lib/tool:1")
    flags = ["--prefetch-copies=2", f"--prefetch-copies-nodes={lasting.name}"]
    flags += [f"--containerd-pin-bytes-max={pin_limit}", "--prefetch-disk-percent-max=75"]
    seed, copies = f"{user.address}:{ROUTER_PORT}", public.objects() | secret.objects()
    agents = [Agent(node, seed, [registry, private], flags, code_of(V0_7), IMPATIENT) for node in nodes]
    for agent in agents:
        await agent.start()
        await agent.configure_containerd()
    await all_joined(agents)

    async def has_old_copies():
        return public.pinned in await lasting.images() and await staged(lasting) == [secret.pinned]

    async def has_pinned_them():
        return copies <= (await leased(lasting) or set())

    async def prefetch(*arguments):
        where = ("--nodes", lasting.name, "--secret-file", str(lasting.directory / "secret"))
        await agents[1].command("prefetch", *arguments, *where, "--wait")
        await lasting.collect_garbage()

    async with pod(user, "only") as only:
        for image, auth in ((public, None), (secret, LOGIN)):
            await user.pull(image.name, auth=auth)
            await create_container(user, only, image.name)
        await until(has_old_copies, 90)
        await agents[1].update(ROOT)
        await until(has_pinned_them, 90)
        # A cleaner removes the image, and the staging lease expires.
        await lasting.remove(public.pinned)
        leases = (await lasting.ctr("leases", "ls", "--quiet")).split()
        await lasting.ctr("leases", "rm", "--sync", *(each for each in leases if "staged" in each))
        assert copies <= lasting.content()
        assert "as a spare copy" not in agents[1].process.log()

        await prefetch(idle.name, "--restore")
        assert lasting.content() == copies | idle.objects()
        assert not await lasting.images()
        fill_disk(lasting.root, 78)
        await prefetch(tool.name)
        assert copies | tool.objects() <= lasting.content()
        assert not idle.layers().keys() & lasting.content()
