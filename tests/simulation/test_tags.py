"""A seeded model of tag resolution, which checks the agents' real classes against an oracle of what really happened.

Registries move and delete tags, and go down. Nodes of two platforms import, pull, copy, remove, restart and die. Gossip
is one shared index without delay. A stopped agent's keys stay in it until the others forget that agent. `pytest
tests/simulation/test_tags.py -k 7` repeats a seed.
"""

import pytest

from tests.simulation.tag_world import (
    ARCHITECTURES,
    LOCAL,
    PUBLISHED,
    SEEDS,
    SKEW_S,
    STEPS,
    World,
    restart_in_an_outage,
)

# An agent probes a failed registry in the background. On a real clock, the machine's speed would decide at which step.
pytestmark = [pytest.mark.usefixtures("_no_pauses"), pytest.mark.simulated_time]


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_tag_resolves_to_the_right_image_or_fails(seed, tmp_path):
    assert await play(World(seed, tmp_path))


@pytest.mark.parametrize("skew_s", [75, 3600, 22 * 3600])
@pytest.mark.parametrize("seed", SEEDS)
async def test_wrong_clocks_do_not_reorder_answers(seed, skew_s, tmp_path):
    world = World(seed, tmp_path)
    for machine in world.machines:
        machine.skew_s = world.rng.choice([0, skew_s])
        machine.start()
    images = [world.build(*ARCHITECTURES) for _ in range(3)]
    for _ in range(10):
        world.up, world.published = True, world.rng.choice(images)
        puller = world.rng.choice(world.machines)
        if world.rng.random() < 0.8 or world.holders(world.published):
            await world.pull(puller, PUBLISHED)
        else:  # its runtime bypasses the agent
            puller.store(world.published, PUBLISHED, pulled=True)
            await world.settle()
        world.now += world.rng.choice([2, 30, 4000])
        await restart_in_an_outage(world, *world.rng.sample(world.machines, world.rng.choice([0, 1, 5])))
        assert {await each.agent.resolve(PUBLISHED) for each in world.machines} == {world.published}


async def test_a_repeated_answer_on_a_fast_clock_does_not_outrank_the_next_build(tmp_path):
    world = World(0, tmp_path)
    first, fast, third = world.machines[:3]
    for machine in world.machines:
        machine.skew_s = 30 if machine is fast else 0
    old, new = (world.build(*ARCHITECTURES) for _ in range(2))
    for puller, image in ((first, old), (fast, old), (third, new)):
        world.published = image
        world.now += 2
        await world.pull(puller, PUBLISHED)
    await restart_in_an_outage(world, *world.machines)
    assert {await each.agent.resolve(PUBLISHED) for each in world.machines} == {new}


async def test_the_released_agents_do_not_satisfy_the_oracle(released, tmp_path):
    world = World(0, tmp_path, released)
    with pytest.raises(AssertionError):
        await play(world)


@pytest.mark.parametrize("named_elsewhere", [True, False])
async def test_an_import_over_a_copy_by_digest_is_not_taken_for_a_pull(named_elsewhere, tmp_path):
    world, bystander, puller, copier = await an_answer_is_stored_and_its_node_stops(tmp_path)
    await restart_in_an_outage(world, puller, copier)
    archive = world.build(*ARCHITECTURES)
    for machine, tag in [(bystander, PUBLISHED)] * named_elsewhere + [(copier, None), (copier, PUBLISHED)]:
        # without another name, only the dates distinguish it from a pull
        world.now += 0 if named_elsewhere else 3 * SKEW_S
        machine.store(archive, tag, pulled=tag is None)
        await world.settle()
    assert await puller.agent.resolve(PUBLISHED) == world.published


async def test_an_image_served_from_another_nodes_import_is_not_taken_for_a_pull(tmp_path):
    world, bystander, importer, puller = await an_answer_is_stored_and_its_node_stops(tmp_path)
    await restart_in_an_outage(world, importer, puller)
    first, second = world.build(*ARCHITECTURES), world.build(*ARCHITECTURES)
    for machine, archive in ((importer, first), (bystander, second), (importer, first)):
        world.now += 3 * SKEW_S
        machine.store(archive, LOCAL, pulled=False)
        await world.settle()
        assert await puller.agent.resolve(LOCAL) == archive
        await world.pull(puller, LOCAL)


async def an_answer_is_stored_and_its_node_stops(blobs):
    """Return the world, a running machine, and two stopped ones, the first of which has pulled."""
    world = World(0, blobs)
    for machine in world.machines:
        machine.forget()
        machine.agent = None
    bystander, puller, other = world.machines[:3]
    bystander.start()
    puller.start()
    await world.push(puller)
    await world.pull(puller, PUBLISHED)
    puller.forget()
    puller.agent = None
    world.now += 4 * SKEW_S
    return world, bystander, puller, other


async def play(world):
    """Run the steps, and return how many checks the oracle made."""
    for _ in range(STEPS):
        await world.step()
    world.index.check()
    return world.checked.total()
