"""Tests which pushed images are kept and which are deleted while a team builds, signs, deploys and rolls back.

The team never cleans up. `pytest tests/simulation/test_push_lifetimes.py -m release -s` simulates whole years, and
prints the numbers of names and bytes.
"""

import asyncio
import json
import shutil
from dataclasses import replace

import pytest

from mirror.core.content.listings import ListingRequest
from mirror.core.content.source import Request, read_all
from mirror.core.errors import NotFoundError
from mirror.core.oci import Digest, Kind, Repository, Tag
from mirror.push.catalog import TOMBSTONE_S, Name
from mirror.push.files import NoSpaceError
from mirror.push.manifests import Manifest
from tests.simulation.push_world import CALM_S, DAY_S, TIMING, UNUSED_S, World, scene
from tests.support import simulated_time
from tests.unit.push.agents import descriptor, index, manifest

APP = Repository("skvaller.internal", "app")
DEV, STAGING, PROD = TAGS = [Name(APP, Tag(each)) for each in ("dev", "staging", "prod")]
COLLECTED_S = UNUSED_S + 3 * CALM_S
"""The time in which a replaced or unused image and its referrers are deleted."""
NAMES_PER_BUILD = 3
"""The tag and the two signatures. The provenance goes with its index."""


class Build:
    """An index of two platforms and their provenance, as buildx pushes it. Notation and cosign sign it."""

    def __init__(self, world):
        self.layers = [b"{}", b"base".ljust(20_000), *(world.layer().ljust(5000) for _ in range(2))]
        images = [manifest(self.layers[1], each) for each in self.layers[2:]]
        self.referrers = {each: manifest(subject=descriptor(each)) for each in images}
        self.parts = [*images, *self.referrers.values()]
        self.index = index(*self.parts)
        self.referrers[self.index] = manifest(subject=descriptor(self.index))
        self.digest = Digest.of(self.index)
        self.name, self.cosign = Name(APP, self.digest), Name(APP, Tag(f"sha256-{self.digest.hex}.sig"))

    async def push(self, machine, tag):
        for layer in self.layers:
            await machine.upload(layer)
        await asyncio.gather(*(push_by_digest(machine, each) for each in self.parts))
        await machine.names.push(tag, self.index)
        cosign = machine.names.push(self.cosign, manifest(annotations={"signs": str(self.digest)}))
        await asyncio.gather(cosign, push_by_digest(machine, self.referrers[self.index]))
        return self

    async def verify(self, machine, name=None):
        """Pull the build with all its referrers."""
        assert await pull(machine, name or self.name) == self.digest
        await pull(machine, self.cosign)
        for subject, referrer in self.referrers.items():
            listing = await machine.images.list(ListingRequest(APP, subject=Digest.of(subject)))
            assert [each["digest"] for each in json.loads(listing.body)["manifests"]] == [str(Digest.of(referrer))]
            await pull(machine, Name(APP, Digest.of(referrer)))


async def push_by_digest(machine, data, **more):
    await machine.names.push(Name(APP, Digest.of(data)), data, **more)


async def pull(machine, name, kind=Kind.MANIFEST):
    request = await machine.images.in_repository(Request(name.repository, kind, name.reference))
    data = await read_all((await machine.images.open(request)).body, 10**6)
    assert request.digest.matches(data)
    parts = Manifest.parse(data).parts if kind is Kind.MANIFEST else ()
    await asyncio.gather(*(pull(machine, Name(name.repository, each.digest), each.kind) for each in parts))
    return request.digest


def count_names(world):
    (count,) = {each.replica.catalog.count_images() for each in world.running}
    return count


async def restart(*machines):
    for machine in machines:
        await machine.crash()
    for machine in machines:
        await machine.start()
    await asyncio.sleep(3)


class Team:
    """`tags` and `deployed` are the oracle: the builds that have to stay, by tag and by the machine that runs each."""

    def __init__(self, world):
        self.world, self.chance, self.tags, self.deployed = world, world.chance, {}, {}

    async def work(self):
        tag, entry = self.chance.choice([DEV, *TAGS]), self.world.running[0]
        before, self.tags[tag] = self.tags.get(tag), await Build(self.world).push(entry, tag)
        if self.chance.random() < 0.15:
            await restart(*self.chance.sample(self.world.running, self.chance.choice([1, 2, 5])))
        if before and self.chance.random() < 0.2:
            await self.retag(tag, before)
        await asyncio.sleep(5)
        await self.chance.choice([self.deploy] * 5 + [self.promote] * 4 + [self.replace_a_node])()

    async def retag(self, tag, build):
        """Point a tag at an earlier build. Only the index is sent, so all its parts must still exist."""
        await self.chance.choice(self.world.running).names.push(tag, build.index)
        self.tags[tag] = build

    async def deploy(self):
        machine, tag = self.chance.choice(self.world.running), self.chance.choice(list(self.tags))
        machine.stop_containers()
        machine.start_container(tag, self.tags[tag].digest)
        self.deployed[machine] = self.tags[tag]

    async def promote(self):
        await self.retag(PROD, self.chance.choice([*self.tags.values(), *self.deployed.values()]))

    async def replace_a_node(self):
        old = self.chance.choice(self.world.running)
        await self.world.add_machine().start()
        if self.chance.random() < 0.5:
            await old.drain()
        await old.crash()
        shutil.rmtree(old.path)
        self.deployed.pop(old, None)

    async def verify(self):
        wanted = [*self.tags.items(), *((each.name, each) for each in self.deployed.values())]
        await asyncio.gather(*(build.verify(self.chance.choice(self.world.running), name) for name, build in wanted))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("seed", "days"), [(0, 14), *(pytest.param(seed, 365, marks=pytest.mark.release) for seed in (1, 2))]
)
def test_daily_work_needs_no_housekeeping(tmp_path, seed, days):
    async def play():
        async with World(
            tmp_path, seed, count=5, zones=1 + seed % 3, expiry_s=0, timing=replace(TIMING, poll_s=1, members_s=5)
        ) as world:
            team, history = Team(world), []
            for day in range(1, days + 1):
                await team.work()
                world.later_s += DAY_S
                if day % 7 and day < days:  # the cleanup overlaps with the next builds, and is checked once a week
                    continue
                await asyncio.sleep(COLLECTED_S)
                await team.verify()
                # plus the builds that were replaced today
                builds = len({*team.tags.values(), *team.deployed.values()}) + 2
                names = max(each.replica.catalog.count_images() for each in world.running)
                assert names <= NAMES_PER_BUILD * builds + len(TAGS), f"day {day}"
                history.append((names, sum(each.directory.blobs.bytes for each in world.running)))
                assert history[-1][1] <= len(world.running) * (20_000 + 15_000 * builds), f"day {day}"
            quarters = [history[start : start + 14] for start in range(0, len(history), 14)]
            print("most names and bytes by quarter:", [tuple(map(max, zip(*each, strict=True))) for each in quarters])
            for machine in world.running:
                machine.stop_containers()
            for tag in team.tags:
                await world.running[0].names.remove(tag)
            await asyncio.sleep(2 * COLLECTED_S)
            assert count_names(world) == sum(each.directory.blobs.bytes for each in world.running) == 0

    simulated_time.run(play())


@scene(4)
async def test_a_replaced_build_outlives_a_restart_of_all_agents_and_is_known_to_a_new_node(world):
    old = await Build(world).push(world.running[0], DEV)
    await Build(world).push(world.running[0], DEV)
    await world.add_machine().start()
    await restart(*world.running)
    await asyncio.gather(*map(old.verify, world.running))
    await asyncio.sleep(COLLECTED_S)
    assert count_names(world) == NAMES_PER_BUILD
    assert not list(world.path.glob("*/replaced/*"))


@scene(3)
async def test_the_removal_of_a_bad_build_leaves_the_one_before_it_for_a_rollback(world):
    good, _ = [await Build(world).push(machine := world.running[0], DEV) for _ in range(2)]
    await machine.names.remove(DEV)
    assert len(await machine.replica.collector.ending_soon()) == NAMES_PER_BUILD - 1
    await machine.names.push(DEV, good.index)
    await asyncio.sleep(COLLECTED_S)
    await good.verify(machine, DEV)


@scene(3, expiry_s=30 * DAY_S)
async def test_a_referrer_expires_with_its_subject_and_not_by_its_own_date(world):
    build = await Build(world).push(machine := world.running[0], DEV)
    world.later_s += 20 * DAY_S
    await machine.names.push(PROD, build.index)
    world.later_s += 20 * DAY_S
    await asyncio.sleep(COLLECTED_S)
    assert not machine.replica.catalog.find(DEV)
    await build.verify(machine, PROD)
    await push_by_digest(machine, manifest(subject=descriptor(build.index), artifactType="a/late.sbom"))
    world.later_s += 20 * DAY_S
    await asyncio.sleep(COLLECTED_S)
    assert count_names(world) == 0


@scene(5)
async def test_an_image_in_use_outlives_the_removal_of_its_tag_but_not_that_of_its_digest(world):
    first, *_, last = world.running
    kept, forced = [await Build(world).push(first, tag) for tag in (DEV, PROD)]
    for build in (kept, forced):
        last.start_container(build.name, build.digest)
    await asyncio.sleep(CALM_S)
    for name in (DEV, forced.name):
        await last.names.remove(name)
    world.later_s += DAY_S
    await asyncio.sleep(COLLECTED_S)
    await kept.verify(last)
    assert (await world.meanings(DEV), count_names(world)) == ({None}, NAMES_PER_BUILD)
    last.stop_containers()
    await asyncio.sleep(COLLECTED_S)
    assert count_names(world) == 0


@scene(3)
async def test_a_referrer_stays_if_it_has_a_tag_or_its_repository_never_had_the_subject(world):
    build = await Build(world).push(machine := world.running[0], DEV)
    elsewhere = Name(Repository("skvaller.internal", "signatures"), build.cosign.reference)
    await machine.names.push(elsewhere, manifest())
    await machine.names.push(STAGING, manifest(subject=descriptor(build.index), artifactType="a/report"))
    await push_by_digest(machine, manifest(subject=descriptor(b"still to come")))
    await machine.names.remove(DEV)
    await asyncio.sleep(COLLECTED_S)
    assert count_names(world) == 3


@scene(3)
async def test_provenance_that_an_earlier_release_left_behind_is_deleted(world):
    await (machine := world.running[0]).upload(b"{}")
    await push_by_digest(machine, manifest(subject=descriptor(b"a platform of an old build")))
    await machine.replica.commits.remove(Name(APP, Digest.of(b"a platform of an old build")), None)
    await asyncio.sleep(COLLECTED_S)
    assert count_names(world) == 0


@scene(3)
async def test_a_drain_does_not_wait_for_a_tombstone_that_the_successor_has_forgotten(world):
    await (old := world.running[0]).push(DEV, world.layer())
    await old.names.remove(DEV)
    await asyncio.sleep(CALM_S)
    world.later_s += TOMBSTONE_S - 2 * 3600
    new = world.add_machine()
    new.wrong_s = 4 * 3600
    await new.start()
    await asyncio.sleep(CALM_S)
    tombstone = old.directory.records[DEV]
    assert [each.replica.catalog.is_forgotten(tombstone) for each in (old, new)] == [False, True]
    await old.drain()


@scene(1)
async def test_a_replaced_image_that_gave_up_its_space_is_not_reported_as_damaged(world):
    (machine,) = world.running
    digest, _ = await machine.push(DEV, world.layer())
    await machine.push(DEV, world.layer())
    with pytest.raises(NoSpaceError):
        await machine.directory.blobs.require(machine.bytes_max)
    machine.start_container(DEV, digest)
    await asyncio.sleep(CALM_S)
    assert not machine.directory.replaced
    assert "damaged" not in world.log.text


@scene(1)
async def test_images_stored_by_0_2_stay_visible_in_every_repository_when_their_nodes_are_replaced(world):
    (first,), prod = world.running, Repository("skvaller.internal", "prod")
    old = await Build(world).push(first, DEV)
    for file in first.path.glob("records/*"):
        file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if k != "checksum"}))
    await restart(first)
    new = await Build(world).push(first, STAGING)
    await (second := world.add_machine()).start()
    await first.drain()
    await first.crash()
    await restart(second)
    assert await pull(second, Name(prod, old.digest)) == old.digest
    assert not await second.names.skip_push(Name(prod, old.digest))
    with pytest.raises(NotFoundError):
        await pull(second, Name(prod, new.digest))
