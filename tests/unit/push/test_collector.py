"""Which pushed images the collector deletes, and which it must leave alone. Time is simulated."""

import asyncio
import logging
from dataclasses import replace
from unittest.mock import Mock, patch

from gossip.state.or_set import KEYS_PER_OWNER_MAX
from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest, Repository, Tag
from mirror.p2p.cluster.images_in_use import USES_MAX, ClusterUses
from mirror.p2p.cluster.keys import Use
from mirror.push.catalog import Name, Record
from mirror.push.lifetimes import Image
from tests.simulation.push_world import DAY_S, TIMING, UNUSED_S, manifest_of, scene
from tests.unit.push.agents import index

APP = Repository("skvaller.internal", "app")
DEV = Name(APP, Tag("dev"))
PROD = Name(APP, Tag("prod"))
SHORT_S = UNUSED_S + 10
"""A lifetime that ends soon after a new node may begin to vote."""
VOTE_S = 3
"""The time in which nodes agree on a removal."""


async def push(machine, name):
    digest, _ = await machine.push(name, machine.world.layer())
    return digest


async def sign(machine, digest):
    await push(machine, name := Name(APP, Tag(f"sha256-{digest.hex}.sig")))
    return name


async def tag(machine, name, digest):
    await machine.names.push(name, manifest_of(machine.world.layers[digest]))


async def run_briefly(machine, digest):
    machine.start_container(DEV, digest)
    await asyncio.sleep(1)
    machine.stop_containers()
    await asyncio.sleep(1)


def names(machine):
    return {each.name for each in machine.replica.catalog.images()}


def outdate(machine, name):
    """Let a node hear that a name was pushed again elsewhere, and return the earlier record."""
    record = machine.replica.catalog.find(name)
    machine.replica.catalog.remember(replace(record, expires_at=0, version=record.version + 10))
    return record


# Images that lose their tag.


@scene(1)
async def test_a_replaced_image_gets_a_name_only_if_it_was_used_and_has_no_other(world):
    (machine,) = world.running
    await push(machine, DEV)
    used = await push(machine, DEV)
    await run_briefly(machine, used)
    promoted = await push(machine, DEV)
    await tag(machine, PROD, promoted)
    await run_briefly(machine, promoted)
    await push(machine, DEV)
    assert names(machine) == {DEV, PROD, Name(APP, used)}


@scene(1)
async def test_removing_a_tag_deletes_an_image_whose_containers_have_ended(world):
    (machine,) = world.running
    await run_briefly(machine, await push(machine, DEV))
    await machine.names.remove(DEV)
    assert machine.directory.blobs.bytes == 0


@scene(2)
async def test_removing_a_digest_deletes_a_replaced_image_from_every_node_at_once(world):
    entry, _ = world.running
    old = await push(entry, DEV)
    await push(entry, DEV)
    await entry.names.remove(Name(APP, old))
    await asyncio.sleep(VOTE_S)
    assert not entry.replica.reports.exists(old)


@scene(1)
async def test_removing_a_digest_deletes_an_image_in_use_with_its_signature(world):
    world.log.set_level(logging.INFO)
    (machine,) = world.running
    digest = await push(machine, DEV)
    await sign(machine, digest)
    machine.start_container(DEV, digest)
    await machine.names.remove(Name(APP, digest))
    assert machine.directory.blobs.bytes == 0
    assert "stays while it is in use" not in world.log.text


@scene(1)
async def test_an_image_that_is_deleted_during_a_review_gets_no_name(world):
    (machine,) = world.running
    first, second, _ = [await push(machine, DEV) for _ in range(3)]
    _, deleted = machine.directory.replaced
    save = machine.directory.save

    async def save_and_delete(record, objects):
        await save(record, objects)
        machine.directory.discard(deleted)

    machine.directory.save = save_and_delete
    for digest in (first, second):
        machine.start_container(DEV, digest)
    await machine.replica.collector.review_untagged()
    assert names(machine) == {DEV, Name(APP, first)}


# Signatures.


@scene(1)
async def test_a_signature_is_removed_with_the_last_tag_of_its_image(world):
    (machine,) = world.running
    digest = await push(machine, DEV)
    await tag(machine, PROD, digest)
    signature = await sign(machine, digest)
    await machine.names.remove(DEV)
    assert names(machine) == {PROD, signature}
    await machine.names.remove(PROD)
    assert not names(machine)


@scene(1)
async def test_an_image_in_use_stays_signed_when_its_tag_is_removed(world):
    (machine,) = world.running
    digest = await push(machine, DEV)
    signature = await sign(machine, digest)
    machine.start_container(DEV, digest)
    await machine.names.remove(DEV)
    assert names(machine) == {Name(APP, digest), signature}


@scene(1)
async def test_the_signature_of_a_replaced_image_is_announced_to_end_and_ends_a_while_after_it(world):
    world.log.set_level(logging.INFO)
    (machine,) = world.running
    signature = await sign(machine, await push(machine, DEV))
    await push(machine, DEV)
    assert {each.name for each in await machine.replica.collector.ending_soon()} == {signature}
    await asyncio.sleep(UNUSED_S + TIMING.orphaned_s - 1)
    assert names(machine) == {DEV, signature}
    await asyncio.sleep(3 * TIMING.sweep_s)
    assert names(machine) == {DEV}
    assert f"{signature} has lost its subject" in world.log.text


@scene(1)
async def test_a_signature_waits_for_an_image_that_is_still_to_come_but_not_for_one_that_was_removed(world):
    (machine,) = world.running
    early = await sign(machine, Digest.of(b"still to come"))
    await sign(machine, Digest.of(b"removed"))
    await asyncio.sleep(1)  # versions count milliseconds
    await machine.replica.commits.remove(Name(APP, Digest.of(b"removed")), None)
    await asyncio.sleep(TIMING.orphaned_s / 2)
    assert len(names(machine)) == 2
    await asyncio.sleep(TIMING.orphaned_s)
    assert names(machine) == {early}


@scene(1)
async def test_a_signature_stays_while_an_image_that_may_list_its_subject_cannot_be_read(world):
    (machine,) = world.running
    machine.replica.catalog.remember(Record(PROD, Digest.of(b"an index whose holders are down"), version=1))
    signature = await sign(machine, Digest.of(b"a platform"))
    await asyncio.sleep(1)  # versions count milliseconds
    await machine.replica.commits.remove(Name(APP, Digest.of(b"a platform")), None)
    await asyncio.sleep(TIMING.orphaned_s + VOTE_S)
    assert names(machine) == {PROD, signature}


@scene(1)
async def test_the_collector_reads_no_manifest_of_a_repository_in_which_nothing_can_end(world):
    (machine,) = world.running
    await machine.names.remove(await sign(machine, Digest.of(b"gone")))
    digest = await push(machine, DEV)
    await asyncio.sleep(VOTE_S)
    assert not machine.replica.repositories.knows(digest)


# Expiry.


@scene(1, expiry_s=SHORT_S)
async def test_an_expired_image_is_removed_unless_it_was_used_a_moment_ago(world):
    world.log.set_level(logging.INFO)
    (machine,) = world.running
    await push(machine, DEV)
    used = await push(machine, PROD)
    await asyncio.sleep(SHORT_S - 10)
    await run_briefly(machine, used)
    await push(machine, young := Name(APP, Tag("young")))
    await asyncio.sleep(10 + VOTE_S)
    assert names(machine) == {PROD, young}
    assert f"{DEV} has expired" in world.log.text


@scene(2, expiry_s=30 * DAY_S)
async def test_a_vote_is_withdrawn_at_the_first_check_after_a_container_starts(world):
    machine, _ = world.running
    digest = await push(machine, DEV)
    record = machine.replica.catalog.find(DEV)
    machine.wrong_s = 40 * DAY_S
    await asyncio.sleep(UNUSED_S + TIMING.members_s / 3)  # between two checks
    assert machine.replica.reports.placement().voters(record) == [machine.name]
    machine.start_container(DEV, digest)
    await asyncio.sleep(TIMING.members_s)
    assert not machine.replica.reports.placement().voters(record)


@scene(4, expiry_s=30 * DAY_S)
async def test_the_wrong_clocks_of_one_holder_and_of_a_node_without_a_copy_remove_nothing(world):
    digest = await push(world.running[0], DEV)
    await asyncio.sleep(UNUSED_S)
    holders = world.holders(DEV, digest)
    (other,) = set(world.running) - set(holders)
    for machine in (holders[0], other):
        machine.wrong_s = 40 * DAY_S
    await asyncio.sleep(VOTE_S)
    assert await world.meanings(DEV) == {digest}


@scene(1, expiry_s=30 * DAY_S)
async def test_nodes_without_a_copy_do_not_remove_an_expired_index_whose_platform_is_in_use(world):
    (holder,) = world.running
    platform = await push(holder, PROD)
    await holder.names.push(DEV, index(manifest_of(world.layers[platform])))
    holder.start_container(DEV, platform)
    for machine in (world.add_machine(), world.add_machine()):
        machine.keeps_copies = False
        await machine.start()
    await asyncio.sleep(UNUSED_S + TIMING.joining_s)
    world.later_s += 40 * DAY_S
    await asyncio.sleep(2 * VOTE_S)
    assert DEV in names(holder)


@scene(1, expiry_s=SHORT_S)
async def test_a_digest_does_not_expire_while_its_image_is_kept_for_a_rollback(world):
    (machine,) = world.running
    digest = await push(machine, DEV)
    await tag(machine, by_digest := Name(APP, digest), digest)
    await asyncio.sleep(SHORT_S - 5)
    await push(machine, DEV)
    await asyncio.sleep(5 + VOTE_S)
    assert names(machine) == {DEV, by_digest}


@scene(1, expiry_s=SHORT_S)
async def test_a_node_does_not_vote_on_an_image_that_was_pushed_again_while_it_read_the_manifests(world):
    (machine,) = world.running
    await push(machine, DEV)
    read = machine.replica.repositories.manifests
    outdated = asyncio.Queue()

    async def read_and_outdate(repository):
        manifests = await read(repository)
        outdated.put_nowait(outdate(machine, DEV))
        return manifests

    machine.replica.repositories.manifests = read_and_outdate
    record = await asyncio.wait_for(outdated.get(), 2 * SHORT_S)
    assert not machine.replica.reports.placement().voters(record)


@scene(1, expiry_s=SHORT_S)
async def test_an_image_that_is_pushed_again_just_after_the_vote_keeps_its_copy(world):
    (machine,) = world.running
    await push(machine, DEV)
    digest = await push(machine, PROD)
    save = machine.directory.save

    async def save_and_outdate(record, objects):
        machine.directory.save = save
        await save(record, objects)
        outdate(machine, PROD)

    machine.directory.save = save_and_outdate
    await asyncio.sleep(SHORT_S + VOTE_S)
    assert names(machine) == {PROD}
    assert await machine.pull(PROD) == digest


# Listed images.


def agree_on_the_time(world):
    for machine in world.running:
        machine.skew_s = 0


def list_everywhere(world, *listed):
    for machine in world.running:
        machine.listed = listed


@scene(3, expiry_s=SHORT_S)
async def test_a_listed_image_expires_only_a_while_after_it_has_left_the_list(world):
    agree_on_the_time(world)
    machine = world.running[0]
    await push(machine, DEV)
    await push(machine, Name(APP, Tag("unlisted")))
    list_everywhere(world, DEV, Name(APP, await push(machine, PROD)))
    await asyncio.sleep(3 * SHORT_S)
    assert names(machine) == {DEV, PROD}
    list_everywhere(world)
    await asyncio.sleep(UNUSED_S - VOTE_S)
    assert names(machine) == {DEV, PROD}
    await asyncio.sleep(3 * VOTE_S)
    assert not names(machine)


@scene(3)
async def test_a_listed_digest_stays_signed_when_its_tag_is_moved_or_removed(world):
    machine = world.running[0]
    moved, removed = Name(APP, await push(machine, DEV)), Name(APP, await push(machine, PROD))
    signatures = {await sign(machine, each.reference) for each in (moved, removed)}
    list_everywhere(world, DEV, moved, removed)
    await asyncio.sleep(1)
    await push(machine, DEV)  # the listed tag does not keep this one
    await push(machine, DEV)
    await machine.names.remove(PROD)
    await asyncio.sleep(3 * UNUSED_S + TIMING.orphaned_s)
    assert names(machine) == {DEV, moved, removed, *signatures}
    assert await world.running[1].pull(moved) == moved.reference
    await machine.names.remove(moved)
    assert moved not in names(machine)


@scene(2, expiry_s=SHORT_S)
async def test_a_node_that_lacks_the_list_lets_no_image_end(world):
    agree_on_the_time(world)
    for each in world.running:
        each.knows_list = False
    machine = world.running[0]
    replaced = Name(APP, await push(machine, DEV))
    await push(machine, DEV)
    await asyncio.sleep(3 * SHORT_S)
    assert names(machine) == {DEV, replaced}
    for each in world.running:
        each.knows_list = True
    await asyncio.sleep(VOTE_S)
    assert not names(machine)


@scene(1)
async def test_a_job_agent_keeps_no_replaced_image_although_it_never_has_the_list(world):
    job_agent = world.add_machine()
    job_agent.keeps_copies = job_agent.knows_list = False
    await job_agent.start()
    await asyncio.sleep(VOTE_S)
    for _ in range(2):
        await push(job_agent, DEV)
    await asyncio.sleep(VOTE_S)
    assert names(world.running[0]) == {DEV}


# Nodes that use very many images.


def run_among(machine, others, digest=None):
    """Let a node run `others` images, and one with `digest` whose name sorts last. Returns its `ClusterUses`."""
    running = [Use(f"a.test/app:{number}", Digest.of(b"%d" % number)) for number in range(others)]
    if digest:
        running.append(Use(str(DEV), digest))
    machine.keys_max = KEYS_PER_OWNER_MAX
    uses = ClusterUses(machine)
    uses.tell(running)
    return uses


@scene(2)
async def test_a_node_with_hundreds_of_images_keeps_only_the_replaced_image_that_it_runs(world):
    entry, busy = world.running
    used = await push(entry, DEV)
    run_among(busy, 300, used)
    await asyncio.sleep(VOTE_S)
    unused = await push(entry, DEV)
    await push(entry, DEV)
    await asyncio.sleep(2 * UNUSED_S)
    assert await entry.pull(Name(APP, used)) == used
    assert not entry.replica.reports.exists(unused)


@scene(2, expiry_s=SHORT_S)
async def test_no_image_is_deleted_until_a_node_advertises_all_its_images_again(world):
    entry, busy = world.running
    entry.skew_s = busy.skew_s = 0  # a short lifetime allows little skew
    replaced, untagged = await push(entry, DEV), await push(entry, PROD)
    uses = run_among(busy, USES_MAX, replaced)
    await asyncio.sleep(VOTE_S)
    expired = await push(entry, DEV)
    await entry.names.remove(PROD)
    await asyncio.sleep(3 * UNUSED_S)
    for digest in (replaced, untagged, expired):
        assert await entry.pull(Name(APP, digest)) == digest
    assert world.log.text.count(f"more than {USES_MAX} images on {busy.name}") == len(world.running)

    uses.tell([])
    await asyncio.sleep(UNUSED_S - 10)
    assert len(names(entry)) == 3, "a pod with an omitted image may be moving to another node"
    await asyncio.sleep(UNUSED_S)
    assert [each.directory.blobs.bytes for each in world.running] == [0, 0]


@scene(1)
async def test_an_image_whose_tag_moves_just_after_a_node_has_omitted_images_gets_a_name(world):
    (machine,) = world.running
    old = await push(machine, DEV)
    uses = run_among(machine, USES_MAX, old)
    await asyncio.sleep(2 * TIMING.members_s)
    uses.tell([])
    await push(machine, DEV)
    assert names(machine) == {DEV, Name(APP, old)}


@scene(1)
async def test_removing_a_digest_deletes_its_image_although_a_node_omits_images(world):
    (machine,) = world.running
    digest = await push(machine, DEV)
    run_among(machine, USES_MAX, digest)
    await machine.names.remove(Name(APP, digest))
    assert machine.directory.blobs.bytes == 0


# Waking up, starting and stopping.


@scene(1)
async def test_a_holder_deletes_an_image_as_soon_as_it_has_saved_the_removal(world):
    (machine,) = world.running
    await push(machine, DEV)
    await asyncio.sleep(TIMING.members_s / 3)  # between two checks
    await machine.replica.commits.record(Record(DEV, None))
    await asyncio.sleep(TIMING.members_s / 100)
    assert machine.directory.blobs.bytes == 0


@scene(1)
async def test_a_replaced_image_gets_a_name_when_a_container_starts_later(world):
    (machine,) = world.running
    old = await push(machine, DEV)
    await push(machine, DEV)
    await asyncio.sleep(VOTE_S)
    machine.start_container(DEV, old)
    await asyncio.sleep(2 * TIMING.members_s)
    assert names(machine) == {DEV, Name(APP, old)}


@scene(1)
async def test_a_replaced_image_that_has_lost_a_blob_is_given_up_and_gets_no_name(world):
    (machine,) = world.running
    old = await push(machine, DEV)
    await push(machine, DEV)
    machine.directory.blobs.delete(Digest.of(world.layers[old]))
    machine.start_container(DEV, old)
    await machine.replica.collector.review_untagged()
    assert names(machine) == {DEV}
    assert not machine.directory.replaced


@scene(1, expiry_s=SHORT_S)
async def test_a_starting_node_neither_keeps_nor_votes_before_it_knows_the_cluster(world):
    (machine,) = world.running
    old = await push(machine, DEV)
    await push(machine, DEV)
    await machine.crash()
    world.timing = replace(TIMING, joining_s=3 * SHORT_S)
    machine.start_container(DEV, old)
    await machine.start()
    await asyncio.sleep(2 * SHORT_S)
    assert names(machine) == {DEV}
    assert not machine.replica.reports.placement().voters(machine.replica.catalog.find(DEV))


@scene(2, expiry_s=30 * DAY_S)
async def test_a_collector_that_fails_withdraws_its_votes(world):
    machine, _ = world.running
    await push(machine, DEV)
    record = machine.replica.catalog.find(DEV)
    machine.wrong_s = 40 * DAY_S
    await asyncio.sleep(UNUSED_S + VOTE_S)
    assert machine.replica.reports.placement().voters(record) == [machine.name]
    await machine.crash()
    assert not machine.replica.reports.placement().voters(record)


@scene(1)
async def test_a_collector_that_starts_again_waits_the_whole_time_before_it_removes_a_signature(world):
    (machine,) = world.running
    signature = await sign(machine, Digest.of(b"removed"))
    await asyncio.sleep(1)  # versions count milliseconds
    await machine.replica.commits.remove(Name(APP, Digest.of(b"removed")), None)
    await asyncio.sleep(TIMING.orphaned_s / 2)
    (collecting,) = (each for each in machine.tasks if each.get_coro().__qualname__ == "Collector.run")
    collecting.cancel()
    await asyncio.sleep(TIMING.orphaned_s)
    machine.tasks.append(asyncio.create_task(machine.replica.collector.run(has_met=False)))
    await asyncio.sleep(TIMING.orphaned_s / 2)
    assert names(machine) == {signature}
    await asyncio.sleep(TIMING.orphaned_s)
    assert not names(machine)


@scene(1)
async def test_an_idle_collector_searches_a_signed_repository_only_once_per_sweep(world):
    (machine,) = world.running
    await sign(machine, await push(machine, DEV))
    await asyncio.sleep(VOTE_S)
    machine.replica.repositories.manifests = read = Mock(wraps=machine.replica.repositories.manifests)
    await asyncio.sleep(2 * TIMING.sweep_s)
    assert read.call_count == 2


@scene(1)
async def test_a_signature_that_a_removal_could_not_judge_ends_later(world):
    (machine,) = world.running
    signature = await sign(machine, Digest.of(b"removed"))
    removed = Image(Record(DEV, Digest.of(b"removed")), [Digest.of(b"removed")], is_named=False)
    with patch.object(machine.replica.repositories, "manifests", side_effect=UnavailableError):
        assert not await machine.replica.collector.orphans(APP, [removed])
    assert names(machine) == {signature}
    await asyncio.sleep(TIMING.orphaned_s + VOTE_S)
    assert not names(machine)


@scene(1)
async def test_a_removal_spares_the_signature_of_an_image_that_is_itself_attached_to_another(world):
    (machine,) = world.running
    attachment = await sign(machine, await push(machine, PROD))
    digest = machine.replica.catalog.find(attachment).digest
    await tag(machine, DEV, digest)
    signature = await sign(machine, digest)
    await asyncio.sleep(VOTE_S)
    await machine.names.remove(DEV)
    assert names(machine) == {PROD, attachment, signature}
