"""When a push or a removal changes a name, and what its client is told. Time is simulated."""

import asyncio
from dataclasses import replace

import pytest

from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import fact_key, tag_group
from mirror.p2p.cluster.tag_precedence import Fact, Origin
from mirror.push import commits
from mirror.push.catalog import Name
from mirror.push.commits import MovedError, UnconfirmedError
from mirror.push.files import NoSpaceError
from tests.simulation.push_world import NAMES, TIMING, manifest_of, now, scene

NAME = NAMES[0]


def freeze(machine):
    """Stop a node's replication. It stays a member, and its reports stay in gossip."""
    for task in machine.tasks:
        task.cancel()


async def push(machine, *arguments, **conditions):
    await machine.upload(layer := machine.world.layer())
    record, _ = await machine.names.push(NAME, manifest_of(layer), *arguments, **conditions)
    return record.digest


async def start_without_copies(world):
    machine = world.add_machine()
    machine.keeps_copies = False
    await machine.start()
    return machine


@scene(2)
async def test_a_push_returns_only_when_two_nodes_have_its_record(world):
    digest, holders = await world.running[0].push(NAME, world.layer())
    assert holders == ["n0", "n1"]
    assert world.holders(NAME, digest) == world.running


@scene(2)
async def test_a_push_without_a_second_copy_leaves_the_tag_as_it_was(world):
    entry, other = world.running
    before = await push(entry)
    freeze(other)
    with pytest.raises(UnconfirmedError, match="no other node took a copy within 20 s; nothing was changed"):
        async with asyncio.timeout(2 * TIMING.confirm_s):
            await push(entry)
    assert await entry.pull(NAME) == before


@scene(2)
async def test_a_push_that_no_other_node_has_space_for_is_refused_with_the_reason(world):
    entry, full = world.running
    full.guard.is_full = True
    with pytest.raises(NoSpaceError, match=r"no other node can take a copy \(n1: .*free space"):
        await push(entry)


@scene(3)
async def test_a_push_that_one_node_declines_waits_for_another_and_then_names_the_reason(world):
    entry, full, frozen = world.running
    full.guard.is_full = True
    freeze(frozen)
    with pytest.raises(UnconfirmedError, match=r"within 20 s \(n1: .*free space.*\); nothing was changed"):
        await push(entry)


@scene(1)
async def test_a_push_waits_for_the_only_node_with_copies_to_restart(world):
    (keeper,) = world.running
    entry = await start_without_copies(world)
    await asyncio.sleep(3)
    await keeper.crash()
    await asyncio.sleep(4)
    pushing = asyncio.create_task(push(entry))
    await asyncio.sleep(1)
    await keeper.start()
    assert world.holders(NAME, await pushing).count(keeper) == 1


@scene(2)
async def test_a_push_that_a_newer_one_overtakes_does_not_wait_for_a_second_copy(world):
    entry, other = world.running
    save = entry.directory.save

    async def overtaken(record, objects):
        await save(record, objects)
        freeze(other)
        entry.replica.catalog.remember(replace(record, digest=Digest.of(b"newer"), version=record.version + 10))

    entry.directory.save = overtaken
    _, holders = await entry.push(NAME, world.layer())
    assert holders == [entry.name]


@scene(1)
async def test_a_drained_cluster_refuses_both_the_upload_and_the_manifest_with_the_remedy(world):
    (machine,) = world.running
    await machine.names.admit()
    await machine.replica.handover.drain()
    with pytest.raises(NoSpaceError, match="drain --undo"):
        await machine.names.admit()
    with pytest.raises(NoSpaceError, match=r"drain --undo.*nothing was changed"):
        await push(machine)


@scene(1)
async def test_a_node_that_shuts_down_sends_the_client_to_another(world):
    (machine,) = world.running
    await machine.replica.hand_over(0)
    with pytest.raises(UnconfirmedError, match="push to another one"):
        await push(machine)


@scene(1)
async def test_a_push_is_committed_only_while_its_client_waits(world):
    (machine,) = world.running
    waited = await push(machine, lambda: asyncio.sleep(0, result=False))
    with pytest.raises(UnconfirmedError, match="the client did not wait"):
        await push(machine, lambda: asyncio.sleep(0, result=True))
    assert await machine.pull(NAME) == waited


@scene(1)
async def test_a_push_that_expects_a_certain_image_replaces_no_other(world):
    (machine,) = world.running
    first = await push(machine, replaces="")
    second = await push(machine, replaces=str(first))
    for outdated in ("", str(first)):
        with pytest.raises(MovedError):
            await push(machine, replaces=outdated)
    assert await machine.pull(NAME) == second


@scene(1, expiry_s=100)
async def test_a_renewal_postpones_the_expiry(world):
    (machine,) = world.running
    digest = await push(machine)
    before = machine.replica.catalog.find(NAME)
    await asyncio.sleep(2)
    await machine.names.push(NAME, manifest_of(world.layers[digest]), renews=before)
    assert machine.replica.catalog.find(NAME).expires_at > before.expires_at


@scene(1)
async def test_a_renewal_does_not_undo_a_later_push(world):
    (machine,) = world.running
    await push(machine)
    earlier = machine.replica.catalog.find(NAME)
    later = await push(machine)
    await push(machine, renews=earlier)
    assert await machine.pull(NAME) == later


@scene(1)
async def test_the_removal_of_a_certain_image_spares_a_name_that_has_another_or_none(world):
    (machine,) = world.running
    await machine.replica.commits.remove(NAME, Digest.of(b"another"))
    assert not machine.directory.records
    digest = await push(machine)
    await machine.replica.commits.remove(NAME, Digest.of(b"another"))
    assert await machine.pull(NAME) == digest


@scene(1)
async def test_a_removal_returns_as_soon_as_no_node_has_the_image(world):
    (machine,) = world.running
    await push(machine)
    began = now()
    await machine.names.remove(NAME)
    assert now() - began < TIMING.removal_s


@scene(3)
async def test_a_holder_that_hangs_delays_a_removal_but_does_not_block_it(world):
    entry, _, frozen = world.running
    digest = await push(entry)
    await asyncio.sleep(3)
    freeze(frozen)
    async with asyncio.timeout(TIMING.confirm_s):
        await entry.names.remove(NAME)
    assert world.holders(NAME, digest) == [frozen]
    assert await entry.pull(NAME) is None


@scene(1)
async def test_requests_that_have_ended_do_not_slow_down_later_pushes(world):
    (veteran,) = world.running
    world.patches.setattr(commits, "OFFERS_PER_STEP", 1)
    for digest in (Digest.of(bytes([number])) for number in range(100)):
        await veteran.replica.commits.remove(Name(NAME.repository, digest), digest)
    await (newcomer := world.add_machine()).start()
    await asyncio.sleep(3)
    took_s = {}
    for machine in (veteran, newcomer):
        began = now()
        await push(machine)
        took_s[machine] = now() - began
    assert took_s[veteran] < 3 * took_s[newcomer]


@scene(1)
async def test_only_a_push_counts_as_the_last_push_of_a_tag(world):
    (machine,) = world.running
    last_push_ms = machine.replica.commits.last_push_ms
    assert last_push_ms(NAME) == 0
    await push(machine)
    assert last_push_ms(NAME) == machine.replica.catalog.find(NAME).version
    await machine.names.remove(NAME)
    assert last_push_ms(NAME) == 0
    pulled = NAMES[1]
    fact = Fact(Origin.REGISTRY, int(machine.replica.now() * 1000), Digest.of(b"from a registry"))
    machine.add(fact_key(tag_group(pulled.repository, pulled.reference), fact))
    assert last_push_ms(pulled) == 0


@scene(2)
async def test_a_removal_that_no_second_node_has_saved_is_not_reported_as_done(world):
    entry, other = world.running
    await push(entry)
    save = entry.directory.save

    async def save_alone(record, objects):
        freeze(other)
        await save(record, objects)

    entry.directory.save = save_alone
    with pytest.raises(UnconfirmedError, match="only this node is known to have it"):
        await entry.names.remove(NAME)


@scene(3)
async def test_a_removal_waits_for_a_slow_holder_to_delete_the_image(world):
    entry, _, slow = world.running
    digest = await push(entry)
    await asyncio.sleep(3)
    freeze(slow)
    removing = asyncio.create_task(entry.names.remove(NAME))
    async with asyncio.timeout(TIMING.confirm_s):
        while not entry.replica.reports.placement().is_confirmed(entry.replica.catalog.winners[NAME]) or (
            entry in world.holders(NAME, digest)
        ):
            await asyncio.sleep(0.1)
    await asyncio.sleep(TIMING.removal_s / 2)
    assert not removing.done()
    await removing


@scene(1)
async def test_a_push_beats_an_earlier_one_from_a_fast_clock_that_is_known_only_from_its_tag(world):
    (machine,) = world.running
    fact = Fact(Origin.PUSH, int((machine.replica.now() + 30) * 1000), Digest.of(b"earlier"))
    machine.add(fact_key(tag_group(NAME.repository, NAME.reference), fact))
    await push(machine)
    assert machine.replica.catalog.find(NAME).version > fact.at_ms


@scene(1)
async def test_a_node_that_has_just_started_waits_for_the_others_before_it_judges_a_push(world):
    (keeper,) = world.running
    await keeper.replica.handover.drain()
    entry = await start_without_copies(world)
    with pytest.raises(NoSpaceError, match="drain --undo"):
        await entry.replica.commits.admit()


@scene(1)
async def test_a_node_that_has_just_started_does_not_take_itself_for_the_only_one(world):
    await (entry := world.add_machine()).start()
    await entry.replica.commits.remove(NAME, None)
    assert all(NAME in each.directory.records for each in world.running)
