"""Tags in a cluster whose nodes do not all hear the same: pools list different mirrors, or a partition parts them."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from mirror.core.errors import SourceError
from mirror.p2p.cluster.keys import mirror_key
from mirror.p2p.cluster.tag_mirrors import listed_ids, mirror_id
from tests.simulation.tag_world import ARCHITECTURES, PUBLISHED, SEEDS, World, restart_in_an_outage

pytestmark = [pytest.mark.usefixtures("_no_pauses"), pytest.mark.simulated_time]


class Pools(World):
    """Machines 0 and 1 list a mirror at their own address, 2 lists a cache, and the others list nothing."""

    answering = ""

    def urls(self, machine):
        number = self.machines.index(machine)
        return {0: ["http://10.0.0.0:5000"], 1: ["http://10.0.0.1:5000"], 2: ["https://cache.test"]}.get(number, [])

    def list_mirrors(self):
        for number, machine in enumerate(self.machines):
            member = machine.agent.member
            member.me = SimpleNamespace(name=f"n{number}", address=f"10.0.0.{number}")
            for each in listed_ids(SimpleNamespace(me=member.me, members=list), self.urls(machine)):
                if not member.holds(mirror_key(each)):
                    member.add(mirror_key(each))

    async def resolve(self, request):
        return replace(await super().resolve(request), mirror_url=self.answering)


async def last_known(machine):
    try:
        return await machine.agent.resolve(PUBLISHED)
    except SourceError:
        return None


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_node_gets_the_newest_answer_of_the_registry_or_of_its_own_mirror(seed, tmp_path):
    world = Pools(seed, tmp_path)
    world.list_mirrors()
    images = [world.build(*ARCHITECTURES) for _ in range(4)]
    pools = [world.machines[:2], world.machines[2:3], world.machines[3:]]
    expected = dict.fromkeys(world.machines)
    for _ in range(12):
        pool = world.rng.choice(pools)
        puller = world.rng.choice(pool)
        world.up, world.published = True, world.rng.choice(images)
        world.answering = "".join(world.urls(puller)) if world.rng.random() < 0.8 else ""
        await world.pull(puller, PUBLISHED)
        expected |= dict.fromkeys(pool if world.answering else world.machines, world.published)
        world.now += 90
        await restart_in_an_outage(world, *world.rng.sample(world.machines, world.rng.choice([0, 1, 5])))
        world.list_mirrors()
        assert {each: await last_known(each) for each in world.machines} == expected


@pytest.mark.parametrize("is_rolled_back", [False, True])
async def test_an_outage_gives_the_newest_image_after_a_cache_is_removed(tmp_path, is_rolled_back):
    world = Pools(0, tmp_path)
    world.list_mirrors()
    earlier, current = (world.build(*ARCHITECTURES) for _ in range(2))
    puller = world.machines[2]
    world.published = earlier
    await world.pull(puller, PUBLISHED)
    world.now += 2
    world.published = current
    world.answering = "https://cache.test"
    await world.pull(puller, PUBLISHED)

    puller.agent.member.remove(mirror_key(mirror_id(world.answering, puller.agent.member.me)))
    if is_rolled_back:
        world.now += 2
        world.published = earlier
        world.answering = ""
        await world.pull(puller, PUBLISHED)
    await restart_in_an_outage(world)
    assert {await last_known(each) for each in world.machines} == {world.published}


def test_a_mirror_on_one_node_is_the_same_for_that_node_and_the_others():
    host, other = (SimpleNamespace(name=f"n{number}", address=f"10.0.0.{number}") for number in (1, 2))
    on_host = listed_ids(SimpleNamespace(me=host, members=lambda: [other]), ["http://10.0.0.1:5000"])
    assert on_host == listed_ids(SimpleNamespace(me=other, members=lambda: [host]), ["http://10.0.0.1:5000/v2"])
    assert on_host.isdisjoint(listed_ids(SimpleNamespace(me=other, members=list), ["http://10.0.0.1:5001"]))


async def test_a_build_that_was_rolled_back_during_a_partition_does_not_come_back(tmp_path):
    world = World(0, tmp_path)
    for machine in world.machines:
        machine.skew_s = 0
        machine.start()
    holder, asker, parted, *_ = world.machines
    good, bad = (world.build(*ARCHITECTURES) for _ in range(2))
    world.now += 10
    world.published = good
    await world.pull(holder, PUBLISHED)

    # Only `parted` is on the side that sees the bad build.
    others = [each for each in world.machines if each is not parted]
    agents = {each: each.agent for each in others}
    for each in others:
        each.agent = None
    world.now += 300
    world.published = bad
    await world.pull(parted, PUBLISHED)
    parted.forget()
    parted.agent = None
    for each in others:
        each.agent = agents[each]

    world.now += 300
    world.published = good
    await world.pull(asker, PUBLISHED)
    asker.remove(good)  # its node is replaced
    await restart_in_an_outage(world, *world.machines)
    assert {await last_known(each) for each in world.machines} == {good}
