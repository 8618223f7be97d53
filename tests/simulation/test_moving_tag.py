"""A tag that moves with every build costs no more as it ages, and never resolves to an outdated build."""

from unittest.mock import patch

import pytest

from mirror.core.errors import SourceError
from mirror.pull.tag_resolution import RENEWAL_S
from tests.simulation.tag_world import APP, ARCHITECTURES, PUBLISHED, SKEW_S, World, restart_in_an_outage

pytestmark = [pytest.mark.usefixtures("_no_pauses"), pytest.mark.simulated_time]


@pytest.fixture
async def world(tmp_path):
    return World(1, tmp_path)


async def pull(machine, image=None):
    """Point the tag to an image, by default a new build, and pull it a little later."""
    world = machine.world
    world.now += RENEWAL_S + 3 * SKEW_S
    world.published = image or world.build(*ARCHITECTURES)
    await world.pull(machine, PUBLISHED)
    return world.published


def lose(*machines):
    for machine in machines:
        machine.forget()
        machine.agent = None


async def test_a_pull_of_the_unchanged_tag_writes_only_to_the_current_build(world):
    node = world.machines[0]
    builds = [await pull(node) for _ in range(10)]
    with patch.object(node, "write_notes", wraps=node.write_notes) as write:
        await pull(node, builds[-1])
    assert [digest for call in write.call_args_list for digest in call.args[0]] == builds[-1:]


@pytest.mark.parametrize("current", range(3), ids=["rolled back twice", "rolled back", "newest"])
async def test_old_builds_are_not_served_after_restarts_and_the_loss_of_the_current_one(world, current):
    keeper, puller, *others = world.machines
    builds = [await pull(keeper) for _ in range(3)]
    for machine in (puller, keeper, keeper):
        await pull(machine, builds[current])
    lose(*world.machines)
    keeper.remove(builds[current])
    await restart_in_an_outage(world, keeper, *others)
    with pytest.raises(SourceError):
        await keeper.agent.resolve(PUBLISHED)
    await restart_in_an_outage(world, puller)
    assert await keeper.agent.resolve(PUBLISHED) == builds[current]


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_bad_build_that_only_a_lost_node_saw_does_not_return_with_that_node(world, is_removed):
    keeper, canary, *others = world.machines
    lose(*others)
    _, good = await pull(keeper), await pull(keeper)
    with patch.object(keeper.agent, "settle"):  # the keeper hears nothing, as in a partition
        await pull(canary)
        lose(canary)
    await pull(keeper, good)
    if is_removed:
        keeper.remove(good)
        await world.settle()
    await restart_in_an_outage(world, keeper, canary)
    assert canary.agent.tags.known(APP, PUBLISHED, canary.now()).last == good
