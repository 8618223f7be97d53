"""Which pulls are detected as a rollout, which nodes follow it, and how predictions are counted."""

import asyncio
import random
from dataclasses import replace

import pytest

from mirror.config.settings.repository_patterns import read_repositories
from mirror.core.content.source import Request
from mirror.core.errors import NotFoundError
from mirror.core.oci import Digest, Kind, parse_image_name
from mirror.p2p.cluster import image_updates as updates
from mirror.p2p.cluster.image_updates import ClusterUpdates, Update
from mirror.p2p.cluster.images_in_use import PLATFORM, ClusterUses
from mirror.p2p.cluster.keys import content_key
from mirror.p2p.cluster.rendezvous import LiveMember, Roster
from mirror.p2p.coordination.messages import Part
from mirror.prefetch import following
from mirror.prefetch import predictions as guesses
from mirror.prefetch.following import RolloutFollower
from mirror.prefetch.jobs import JobQueue
from mirror.prefetch.leaders import Leaders
from tests.simulation.rollout_day import image
from tests.support.prefetching import AcceptingChecker
from tests.unit.prefetch.shared_cluster import SharedCluster


class Machine:
    def __init__(self, cluster, clock, *running, patterns="true", platform="linux/amd64"):
        self.node = cluster.add(f"node-{len(cluster.nodes)}", **{PLATFORM: platform})
        self.uses, self.wishes, self.counted = ClusterUses(self.node), JobQueue(clock), []
        self.following = RolloutFollower(
            self.node,
            self.uses,
            self.wishes,
            repositories=lambda: read_repositories(patterns),
            public=self,
            count=self.counted.append,
            clock=clock,
            checker=AcceptingChecker(),
        )
        self.runs(*running)

    def check_rules(self, repository, _reference):
        if "protected" in repository.name:
            raise NotFoundError("it is protected")

    def runs(self, *uses):
        self.uses.tell(uses)
        self.following.used(frozenset(uses))

    def pulls(self, use):
        self.following.pulls(*parse_image_name(use.image), use.digest)

    def fetches(self):
        """Run the node's waiting jobs, and return the digests that they fetch."""
        self.following.look()
        fetched = []
        while status := self.wishes.next():
            self.wishes.ends(status.image, seconds=1)
            fetched.append(parse_image_name(status.image)[1])
        return fetched


@pytest.fixture
def machine(clock):
    cluster = SharedCluster()
    return lambda *running, **more: Machine(cluster, clock, *running, **more)


def pinned(use):
    return f"{parse_image_name(use.image)[0]}@{use.digest}"


OLD, NEW, NEWER = (image(f"app:1.{minor}") for minor in range(3))


@pytest.mark.parametrize(
    ("old", "new", "followed"),
    [
        ("app:1.9", "app:1.10", True),
        ("app:v1.2", "app:v1.2.1", True),
        ("app:1.27-alpine3.19", "app:1.28-alpine3.20", True),
        ("app:main-9f8e7d6", "app:main-0a1b2c3", True),
        ("app:main-9f8e7d6", "app:main-1234567", True),
        ("app:v1.0-3-gabc1234", "app:v1.0-4-g0def567", True),
        ("app:20250102", "app:20250103", True),
        ("app:latest", "app:latest", True),
        ("app@", "app@", True),
        ("app:1.10", "app:1.9", False),
        ("app:1.27", "app:1.28-alpine", False),
        ("app:1.2.3", "app:1.3.0-rc1", False),
        ("app:main-9f8e7d6", "app:pr-17", False),
        ("app:stable", "app:latest", False),
        ("app:1.0", "app@", False),
        ("app:1.0", "other/app:1.1", False),
        ("protected:1.0", "protected:1.1", False),
    ],
)
@pytest.mark.parametrize("first_runs_it", [True, False])
def test_only_a_newer_image_of_the_same_kind_is_followed(machine, old, new, followed, first_runs_it):
    old, new = image(old, 1), image(new, 2)
    first, second, without = machine(*[old] * first_runs_it), machine(old), machine()
    first.pulls(new)
    assert second.fetches() == [new.digest] * followed
    assert first.fetches() == without.fetches() == []


def test_other_platforms_and_repositories_that_are_not_listed_do_not_follow(machine):
    others = [machine(OLD, platform="linux/arm64"), machine(OLD, patterns="false"), machine(OLD, patterns="nginx")]
    listed = machine(OLD, patterns="nginx registry.test/*")
    machine(OLD).pulls(NEW)
    assert [each.fetches() for each in others] == [[], [], []]
    assert listed.fetches() == [NEW.digest]


def test_a_node_follows_only_the_successor_of_the_version_that_it_runs(machine):
    fifteen, sixteen, patch = (image(f"postgres:{tag}") for tag in ("15.4", "16.1", "16.2"))
    first, on_fifteen, on_sixteen = machine(fifteen), machine(fifteen), machine(sixteen)
    first.pulls(sixteen)
    first.runs(fifteen, sixteen)
    assert on_fifteen.fetches() == []
    first.pulls(patch)
    assert (on_fifteen.fetches(), on_sixteen.fetches()) == ([], [patch.digest])


def test_a_prediction_is_a_hit_if_the_pod_finds_the_image_and_late_if_the_pod_comes_first(machine):
    first, quick, slow = machine(OLD), machine(OLD), machine(OLD)
    first.pulls(NEW)
    quick.fetches()
    slow.following.look()
    for each in (quick, slow):
        each.pulls(NEW)
        each.runs(NEW)
    assert (first.counted, quick.counted, slow.counted) == ([], ["hit"], ["late"])
    assert slow.fetches() == [], "the pod's pull has taken over"


def test_a_canary_is_dropped_after_an_hour_and_fetched_again_when_it_is_promoted(machine, clock):
    first, second, third = machine(OLD), machine(OLD), machine(OLD)
    first.pulls(NEW)
    first.runs(NEW)
    assert third.fetches() == [NEW.digest]
    assert third.following.is_needed(pinned(NEW))
    clock.now += guesses.EXPECTED_S
    assert first.fetches() == third.fetches() == []
    assert third.counted == ["miss"]
    assert third.following.is_needed(pinned(NEW)) is False
    second.pulls(NEW)
    assert third.fetches() == []
    second.runs(NEW)
    assert third.fetches() == [NEW.digest]


def test_a_rollout_that_takes_hours_stays_expected(machine, clock):
    nodes, last = [machine(OLD) for _ in range(5)], machine(OLD)
    for each in nodes:
        each.runs(NEW)
        last.fetches()
        clock.now += guesses.EXPECTED_S / 2
        each.fetches()
    assert last.counted == []
    assert last.following.is_needed(pinned(NEW))


def test_a_newer_prediction_replaces_the_earlier_one(machine):
    first, second = machine(OLD), machine(OLD)
    for use in (NEW, NEWER):
        first.pulls(use)
        assert second.fetches() == [use.digest]
    assert second.fetches() == []
    assert [second.following.is_needed(pinned(use)) for use in (NEW, NEWER)] == [False, True]


@pytest.mark.slow
@pytest.mark.parametrize(("confirmed", "most"), [(False, guesses.MISSES_MAX + 1), (True, guesses.HOURLY_MAX)])
def test_hundreds_of_tags_are_not_all_fetched(machine, clock, confirmed, most):
    announcing, second, fetched = ClusterUpdates(machine().node), machine(OLD), []
    for build in range(300):
        announcing.announce(Update(OLD.digest, image(f"app:2.{build}"), confirmed), clock.now)
        fetched += second.fetches()
        clock.now += 10
    assert len(fetched) == most


def test_announcements_are_limited_and_withdrawn(machine):
    node = machine().node
    announcing, before = ClusterUpdates(node), set(node.keys)
    for build in range(100):
        announcing.announce(Update(OLD.digest, image(f"app:2.{build}"), confirmed=True), 0.0)
    assert len(node.keys - before) == updates.ANNOUNCED_MAX
    announcing.withdraw_old(updates.ANNOUNCED_S)
    assert node.keys == before


class Herd:
    """Two other members. Any coordinator names the same leader, and only that leader has the `part`."""

    def __init__(self):
        self.part, self.questions = None, 0
        roster = Roster(LiveMember("me", ""), [LiveMember("leader", ""), LiveMember("other", "")])
        self.leaders = Leaders(lambda: roster, lambda *_: Part(leaders=("leader",)), self.part_of, spool_bytes_max=400)

    async def part_of(self, name, _registry, _digest):
        self.questions += 1
        return replace(self.part, leaders=("leader",)) if self.part and name == "leader" else Part(leaders=("leader",))


@pytest.mark.slow
@pytest.mark.parametrize("end", ["holder", "leader", "timeout"])
async def test_a_blob_is_asked_for_only_when_some_node_can_serve_it(machine, clock, monkeypatch, end):
    monkeypatch.setattr(following, "HOLDER_POLL_S", 0)
    first, second, herd = machine(OLD), machine(OLD), Herd()
    request = Request(parse_image_name(NEW.image)[0], Kind.BLOB, Digest.of(b"layer"))
    await second.following.await_holder(request, herd.leaders)  # without a rollout there is nothing to wait for
    first.pulls(NEW)
    second.following.look()
    waiting = asyncio.create_task(second.following.await_holder(request, herd.leaders))

    async def waits_after(seconds):
        for _ in range(int(seconds * 10)):
            clock.now += 0.1
            await asyncio.sleep(0)
        return not waiting.done()

    assert await waits_after(following.HOLDER_S_MAX / 2), "the leader has no bytes, so the registry may refuse it"
    assert herd.questions < 20
    herd.part = Part(taking=True, size=101)
    assert await waits_after(2 * following.HOLDER_S_MAX), "the leader's spool may drop the start of so large a blob"
    if end == "holder":
        first.node.add(content_key(request.digest))
    herd.part = {"holder": herd.part, "leader": Part(taking=True, size=100), "timeout": None}[end]
    limits_s = {"holder": 0, "leader": following.ASK_S_MAX, "timeout": following.HOLDER_S_MAX}
    assert not await waits_after(limits_s[end] + 1)
    await waiting


@pytest.mark.parametrize("old", [OLD.digest, Digest("sha512", "ab" * 64)])
@pytest.mark.parametrize("new", [NEW, image("app@")])
def test_an_update_key_round_trips_and_damaged_keys_raise_nothing(old, new):
    key, chance = Update(old, new, confirmed=True).key, random.Random(1)
    assert Update.parse(key) == Update(old, new, confirmed=True)
    for _ in range(500):
        damaged = bytearray(key[: chance.randint(1, len(key))])
        damaged[chance.randrange(len(damaged))] = chance.randrange(256)
        update = Update.parse(bytes(damaged))
        assert update is None or update.key == damaged


@pytest.mark.parametrize(
    ("text", "patterns"),
    [
        ("True", ("*",)),
        ("*", ("*",)),
        ("off", ()),
        ("", ()),
        ("nginx, team/*\r\n", ("docker.io/library/nginx", "docker.io/team/*")),
        ("quay.io registry:5000/team/app-*", ("quay.io/*", "registry:5000/team/app-*")),
        ("*.azurecr.io/* */team/app", ("*.azurecr.io/*", "*/team/app")),
    ],
)
def test_repository_patterns_are_normalized_like_image_names(text, patterns):
    assert read_repositories(text) == patterns


@pytest.mark.parametrize("text", ["nginx:1.27", "quay.io/app@sha256:0", "quay.io/App", "https://quay.io/app"])
def test_an_invalid_repository_pattern_is_quoted_in_the_error(text):
    with pytest.raises(ValueError, match=f"without a tag.*{text}"):
        read_repositories(text)
