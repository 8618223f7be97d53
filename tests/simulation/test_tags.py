"""A seeded model of tag resolution, which checks the agents' real classes against an oracle of what really happened.

Registries move and delete tags, and go down. Nodes of two platforms import, pull, copy, remove, restart and die. Gossip
is one shared index without delay. A stopped agent's keys stay in it until the others forget that agent. `pytest
tests/simulation/test_tags.py -k 7` repeats a seed.
"""

from __future__ import annotations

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

pytestmark = pytest.mark.usefixtures("_no_pauses")


@pytest.mark.parametrize("mixed", [False, True], ids=["alone", "mixed"])
@pytest.mark.parametrize("seed", SEEDS)
async def test_a_tag_resolves_to_the_right_image_or_fails(seed, mixed, released, tmp_path):
    assert await play(World(seed, tmp_path, released, mixed=mixed))


@pytest.mark.parametrize("skew_s", [75, 3600, 22 * 3600])
@pytest.mark.parametrize("seed", SEEDS)
async def test_wrong_clocks_do_not_reorder_answers(seed, skew_s, released, tmp_path):
    world = World(seed, tmp_path, released, mixed=False)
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


async def test_the_released_agents_do_not_satisfy_the_oracle(released, tmp_path):
    world = World(0, tmp_path, released, mixed=False)
    for machine in world.machines:
        machine.old = True
        machine.start()
    with pytest.raises(AssertionError):
        await play(world)


async def test_an_agent_repeats_an_old_agents_answer_to_a_node_that_returns_with_an_outdated_one(released, tmp_path):
    world, old, returning, bystander = await an_answer_is_stored_and_its_node_stops(released, tmp_path)
    bystander.start()
    world.published = world.build(*ARCHITECTURES)
    await world.pull(old, PUBLISHED)
    await restart_in_an_outage(world, old)
    assert not bystander.agent.member.own, "nothing is repeated without a need"

    await restart_in_an_outage(world, returning)
    assert await returning.agent.resolve(PUBLISHED) == world.published
    await world.settle()
    assert not bystander.agent.member.own, "the outdated image now carries the answer"
    await restart_in_an_outage(world, old, returning, bystander)
    assert await bystander.agent.resolve(PUBLISHED) == world.published


async def test_an_old_agents_forgotten_pull_looks_like_the_import_of_an_old_archive(released, tmp_path):
    """Two histories need different images but end with the same keys, so no rule can be right in both.

    The rule is the one that is right after the import. Otherwise each start of K3s could bring an old image back.
    """
    endings = []
    for is_import in (True, False):
        world, old, returning, _ = await an_answer_is_stored_and_its_node_stops(released, tmp_path)
        answered, other = world.published, world.build(*ARCHITECTURES)
        if is_import:
            old.store(other, PUBLISHED, pulled=False)
        else:
            world.published = other
            await world.pull(old, PUBLISHED)
        await restart_in_an_outage(world, old, returning)
        assert world.history[-1] == (answered if is_import else other), "the right image"
        assert await returning.agent.resolve(PUBLISHED) == answered
        assert await returning.shadow.resolve(PUBLISHED) == other
        endings.append([sorted(each.agent.member.own) for each in world.running])
    assert endings[0] == endings[1]


@pytest.mark.parametrize("named_elsewhere", [True, False])
async def test_an_import_over_a_copy_by_digest_is_not_taken_for_a_pull(named_elsewhere, released, tmp_path):
    world, old, puller, copier = await an_answer_is_stored_and_its_node_stops(released, tmp_path)
    await restart_in_an_outage(world, puller, copier)
    archive = world.build(*ARCHITECTURES)
    for machine, tag in [(old, PUBLISHED)] * named_elsewhere + [(copier, None), (copier, PUBLISHED)]:
        # without another name, only the dates distinguish it from a pull
        world.now += 0 if named_elsewhere else 3 * SKEW_S
        machine.store(archive, tag, pulled=tag is None)
        await world.settle()
    assert await puller.agent.resolve(PUBLISHED) == world.published


async def test_an_image_served_by_an_old_agents_name_is_not_taken_for_a_pull(released, tmp_path):
    world, old, importer, puller = await an_answer_is_stored_and_its_node_stops(released, tmp_path)
    await restart_in_an_outage(world, importer, puller)
    first, second = world.build(*ARCHITECTURES), world.build(*ARCHITECTURES)
    for machine, archive in ((importer, first), (old, second), (importer, first)):
        world.now += 3 * SKEW_S
        machine.store(archive, LOCAL, pulled=False)
        await world.settle()
        assert await puller.agent.resolve(LOCAL) == archive
        await world.pull(puller, LOCAL)


async def an_answer_is_stored_and_its_node_stops(released, blobs):
    """Return the world, a machine with an old agent, and two stopped updated ones, the first of which has pulled."""
    world = World(0, blobs, released, mixed=True)
    for machine in world.machines:
        machine.forget()
        machine.agent = machine.shadow = None
    old, puller, other = world.machines[:3]
    old.old, puller.old, other.old = True, False, False
    old.start()
    puller.start()
    await world.push(puller)
    await world.pull(puller, PUBLISHED)
    puller.forget()
    puller.agent = puller.shadow = None
    world.now += 4 * SKEW_S
    return world, old, puller, other


async def play(world):
    """Run the steps, and return how many checks the oracle made."""
    for _ in range(STEPS):
        await world.step()
    world.index.check()
    return world.checked.total()
