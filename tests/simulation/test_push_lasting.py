"""Pushed images on lasting nodes."""

import asyncio
from collections import Counter

import pytest

from mirror.core.oci import Repository, Tag
from mirror.push import placement
from mirror.push.balancer import ROOM_S_MAX
from mirror.push.catalog import Name
from mirror.push.files import NoSpaceError
from tests.simulation.push_world import CALM_S, NAMES, World, scene
from tests.support import simulated_time
from tests.support.repetitions import first_in_ci


async def push(world, machine, count, size=0):
    pushed = {}
    for _ in range(count):
        name = Name(Repository("skvaller.internal", f"app{len(world.layers)}"), Tag("1"))
        pushed[name], _ = await machine.push(name, world.layer().ljust(size))
        await asyncio.sleep(5 * bool(size))
    await asyncio.sleep(CALM_S)
    return pushed


def watch(world, pushed):
    """Return a list that gets the machine, the name and the number of copies whenever a copy comes or goes."""
    changes = []
    for each in world.running:
        each.directory.watch(lambda name, at=each: changes.append((at, name, len(world.holders(name, pushed[name])))))
    return changes


@pytest.mark.parametrize("seed", first_in_ci(2, range(12)))
def test_existing_images_reach_the_lasting_nodes_in_one_move_and_never_have_fewer_copies(tmp_path, seed):
    async def play():
        async with World(tmp_path, seed, count=6, zones=1 + seed % 4) as world:
            pushed = await push(world, world.running[0], 6)
            changes, lasting = watch(world, pushed), world.chance.sample(world.running, 2 + seed % 3)
            for machine in lasting:
                machine.is_lasting = True
            await asyncio.sleep(2 * CALM_S)
            assert all(each.directory.records.keys() == pushed.keys() for each in lasting)
            assert set(Counter(each[:2] for each in changes).values()) == {1}
            for machine in lasting:
                machine.is_lasting = False
            await asyncio.sleep(CALM_S)
            assert {len(world.holders(*each)) for each in pushed.items()} == {3}
            assert min(copies for *_, copies in changes) == 3

    simulated_time.run(play())


@scene(5, zones=3)
async def test_a_new_lasting_node_has_every_image_when_all_other_nodes_vanish_at_once(world):
    old = world.running
    old[0].is_lasting = old[1].is_lasting = True
    pushed = await push(world, old[2], 6)
    new = world.add_machine()
    new.is_lasting = True
    await new.start()
    await asyncio.sleep(CALM_S)
    await asyncio.gather(*(each.crash() for each in old))
    assert {name: await new.pull(name) for name in pushed} == pushed


@scene(3)
async def test_a_layer_that_several_images_share_counts_once(world):
    for name in NAMES:
        await world.running[0].push(name, bytes(400_000))
    await asyncio.sleep(CALM_S)
    new = world.add_machine()
    new.is_lasting = True
    await new.start()
    await asyncio.sleep(CALM_S)
    assert new.directory.records.keys() == set(NAMES)


@scene(8)
async def test_a_large_pool_keeps_one_lasting_copy_and_passes_over_full_nodes(world):
    pushed = await push(world, world.running[0], 8)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(placement, "LASTING_NODES_MAX", 2)
        pool = [world.add_machine() for _ in range(3)]
        for machine in pool:
            machine.is_lasting, machine.guard.is_full = True, machine is pool[0]
            await machine.start()
        await asyncio.sleep(CALM_S)
        assert {name for each in pool for name in each.directory.records} == pushed.keys()
        assert all(len(each.directory.records) < len(pushed) for each in pool)


@pytest.mark.parametrize("entry", [0, 2], ids=["lasting", "worker"])
def test_one_node_accepts_more_pushes_than_it_can_hold_and_no_lasting_copy_makes_way(tmp_path, entry):
    async def play():
        async with World(tmp_path, 1, count=7, zones=1) as world:
            lasting = world.running[:2]
            for machine in lasting:
                machine.is_lasting = True
            first = await push(world, world.running[entry], 7, 100_000)
            pushed = first | await push(world, world.running[entry], 8, 100_000)
            changes = watch(world, pushed)
            await asyncio.sleep(2 * CALM_S)
            assert not changes
            assert all(set(lasting) & set(world.holders(*each)) for each in first.items())
            assert min(len(world.holders(*each)) for each in pushed.items()) == 3

    simulated_time.run(play())


def make_lasting(world, count):
    for machine in world.running[:count]:
        machine.is_lasting = True
    return world.running[:count]


@pytest.mark.parametrize("seed", first_in_ci(2, range(6)))
@pytest.mark.parametrize("percents", [[9] * 8 + [30], [35] * 5, [60] * 3], ids=["small", "third", "half"])
def test_images_make_way_for_a_large_push_and_keep_three_copies(tmp_path, percents, seed):
    async def play():
        async with World(tmp_path, seed, count=12, zones=1 + seed // 3 * 2) as world:
            lasting, pushed = make_lasting(world, 1 + seed % 3), {}
            for percent in percents:
                pushed |= await push(world, lasting[0], 1, percent * 10_000)
                assert min(len(world.holders(*each)) for each in pushed.items()) >= 3
            changes = watch(world, pushed)
            await asyncio.sleep(2 * CALM_S)
            assert not changes

    simulated_time.run(play())


@scene(8)
async def test_images_in_use_keep_a_lasting_copy_and_the_others_return_after_refused_pushes(world):
    lasting = make_lasting(world, 2)
    pushed = await push(world, world.running[-1], 8, 90_000)
    used = list(pushed)[:6]
    for name in used:
        world.running[-1].start_container(name, pushed[name])
    await asyncio.sleep(CALM_S)
    changes = watch(world, pushed)
    with pytest.raises(NoSpaceError):
        await lasting[0].push(NAMES[0], bytes(1_000_001))
    assert not changes, "nothing makes way for a blob that could never fit"

    pushes = (each.push(NAMES[0], bytes(950_000)) for each in lasting)
    assert all(isinstance(each, NoSpaceError) for each in await asyncio.gather(*pushes, return_exceptions=True))
    assert min(copies for *_, copies in changes) >= 2
    assert all(any(name in each.directory.records for each in lasting) for name in used)
    await asyncio.sleep(ROOM_S_MAX + CALM_S)
    assert all(each.directory.records.keys() == pushed.keys() for each in lasting)


@scene(4)
async def test_no_image_is_lost_when_all_its_holders_get_a_large_push_at_once(world):
    lasting = make_lasting(world, 4)
    pushed = await push(world, lasting[0], 1, 700_000)
    await asyncio.gather(*(each.push(NAMES[0], bytes(500_000)) for each in lasting), return_exceptions=True)
    await asyncio.sleep(CALM_S)
    assert {name: await lasting[0].pull(name) for name in pushed} == pushed


@scene(4)
async def test_full_lasting_nodes_confirm_a_large_push_through_the_only_worker(world):
    make_lasting(world, 3)
    worker = world.running[-1]
    pushed = await push(world, worker, 4, 180_000) | await push(world, worker, 1, 350_000)
    assert {name: await worker.pull(name) for name in pushed} == pushed
    await asyncio.sleep(ROOM_S_MAX)
    changes = watch(world, pushed)
    await asyncio.sleep(2 * CALM_S)
    assert not changes
