"""How the mirror advertises its store, and how it reads members and holders from the index."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from gossip import Member
from gossip.counters import Counters
from gossip.state.epoch import Epoch
from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest, Repository, Tag
from mirror.p2p.cluster.advertisement_limit import AdvertisedKeys
from mirror.p2p.cluster.index import STEP_EVENTS, Cluster
from mirror.p2p.cluster.keys import TagFact, TagKey, content_key, tag_group
from mirror.p2p.coordination.leases import GRACE_S, RENEW_S
from mirror.stores import ContentAdded, ContentRemoved, StoreEvent, TagRemoved, TagSet
from tests.unit.p2p.cluster.fake_node import FakeNode
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterable

REPOSITORY = Repository("registry.test:5000", "lib/app")
TAG = Tag("v1")
OLD, NEW = Digest.of(b"old"), Digest.of(b"new", "sha512")


@dataclass
class NodeWithMembers(FakeNode):
    """Each of its other members holds every key."""

    others: list[Member] = field(default_factory=list)
    silent: set[str] = field(default_factory=set)
    me: Member = field(default_factory=lambda: member("me"))
    counters: Counters = field(default_factory=Counters)

    def members(self) -> list[Member]:
        return self.others

    def add_all(self, keys: Iterable[bytes]) -> None:
        self.keys.update(keys)

    def holders(self, key: bytes) -> list[Member]:
        return self.others if key in self.keys else []

    def groups_grown_since(self, _changes: int) -> list[bytes]:
        return []

    def ranked_last(self, name: str) -> bool:
        return name in self.silent


def member(name: str, address: str = "10.0.0.1", **attributes: str) -> Member:
    return Member(name, Epoch(3, 14), address, 1, 2, "zone-a", attributes)


@pytest.fixture
def node() -> NodeWithMembers:
    return NodeWithMembers()


def stored(digest: Digest, at: int) -> bytes:
    return TagKey(TagFact.STORED, at, digest, tag_group(REPOSITORY, TAG)).key


def cluster(node: NodeWithMembers) -> Cluster:
    return Cluster(node)  # type: ignore[arg-type]


class Listings:
    """A store that yields these batches of events, and has no notes."""

    def __init__(self, *batches: Iterable[StoreEvent]) -> None:
        self.batches: asyncio.Queue[list[StoreEvent]] = asyncio.Queue()
        for each in batches:
            self.batches.put_nowait(list(each))

    async def watch(self):
        while True:
            yield await self.batches.get()

    async def read_notes(self):
        raise UnavailableError("no notes")


@asynccontextmanager
async def advertising(node: NodeWithMembers, store: Listings):
    """Yields once the store's first batch is advertised."""
    both, allowed = cluster(node), asyncio.Event()
    allowed.set()
    task = asyncio.create_task(both.advertise(store, after=allowed))
    await until(lambda: both.listed.is_set() or (task.done() and task.result()))
    yield
    task.cancel()
    await asyncio.wait([task])


async def advertise(node: NodeWithMembers, events: Iterable[StoreEvent]) -> None:
    async with advertising(node, Listings(events)):
        pass


async def test_the_advertised_keys_match_the_content_of_the_store(node: NodeWithMembers) -> None:
    events = (ContentAdded(OLD), ContentAdded(NEW), ContentRemoved(OLD), TagSet(REPOSITORY, TAG, NEW, 5))
    await advertise(node, events)
    assert node.keys == {content_key(NEW), stored(NEW, 5)}


async def test_a_long_listing_does_not_block_the_event_loop(node: NodeWithMembers) -> None:
    digests = [Digest.of(b"%d" % number) for number in range(20 * STEP_EVENTS)]
    telling = asyncio.create_task(advertise(node, map(ContentAdded, digests)))
    turns, most = 0, 0
    while not telling.done():
        before = len(node.keys)
        await asyncio.sleep(0)
        turns, most = turns + 1, max(most, len(node.keys) - before)
    assert node.keys == {content_key(digest) for digest in digests}
    assert turns >= 38, "20 parts to take in, and 20 to tell"
    assert most <= STEP_EVENTS


async def test_a_store_over_the_limit_advertises_its_tags_and_counts_the_omitted_keys(
    node: NodeWithMembers, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("mirror.p2p.cluster.index.AdvertisedKeys", lambda: AdvertisedKeys(4))
    digests = [Digest.of(b"%d" % number) for number in range(6)]
    listing = [*map(ContentAdded, digests), TagSet(REPOSITORY, TAG, digests[0], 5)]
    await advertise(node, listing)
    assert node.keys == {stored(digests[0], 5), *(content_key(digests[number]) for number in (0, 4, 5))}
    assert node.counters.refused_keys == 3
    assert "exceeds the index limit by 2 objects" in caplog.text, "the tag comes later"


async def test_objects_that_are_deleted_while_keys_are_published_are_not_counted_as_omitted(
    node: NodeWithMembers, caplog: pytest.LogCaptureFixture
) -> None:
    both, digests = cluster(node), [Digest.of(b"%d" % number) for number in range(3 * STEP_EVENTS)]
    for digest in digests:
        both._apply(ContentAdded(digest), Mock())
    publishing = asyncio.create_task(both._publish())  # as the task that keeps the notes about tags does
    await asyncio.sleep(0)
    both._apply(ContentRemoved(digests[0]), Mock())
    await publishing
    await both._publish()
    assert len(node.keys) == len(digests) - 1
    assert node.counters.refused_keys == 0
    assert "exceeds" not in caplog.text


async def test_a_moved_tag_has_only_one_key(node: NodeWithMembers) -> None:
    store = Listings([TagSet(REPOSITORY, TAG, OLD, 5), TagSet(REPOSITORY, TAG, NEW, 6)])
    async with advertising(node, store):
        assert node.keys == {stored(NEW, 6)}
        store.batches.put_nowait([TagRemoved(REPOSITORY, TAG)])
        await until(lambda: not node.keys)


def test_the_newest_key_of_a_tag_determines_its_last_known_digest(node: NodeWithMembers) -> None:
    for digest, at in ((OLD, 2), (NEW, 10), (OLD, 9)):
        node.keys.add(stored(digest, at))
    node.keys.add(TagKey(TagFact.STORED, 99, OLD, tag_group(REPOSITORY, Tag("v2"))).key)
    assert cluster(node).last_known(REPOSITORY, TAG) == NEW
    assert cluster(node).last_known(REPOSITORY, Tag("v3")) is None


def test_a_holder_is_reached_at_the_address_and_port_of_its_record(node: NodeWithMembers) -> None:
    node.keys.add(content_key(OLD))
    node.others = [
        member("a", peer_port="29991"),
        member("b", "fd00::1", peer_port="1"),
        member("c"),
        member("d", peer_port="1@evil"),
    ]
    node.silent = {"b"}
    holders = cluster(node).holders(OLD)
    assert [(holder.target.name, holder.url) for holder in holders] == [
        ("a", "http://10.0.0.1:29991"),
        ("b", "http://[fd00::1]:1"),
    ]
    assert [holder.suspect for holder in holders] == [False, True]
    assert holders[0].target.epoch == "3.14"
    assert holders[0].zone == "zone-a"


def test_a_new_coordinator_enters_the_roster_in_time_to_learn_of_all_leaders(node: NodeWithMembers) -> None:
    now = 0.0
    here = Cluster(node, lambda: now)  # type: ignore[arg-type]
    node.others = [member(f"node{number}") for number in range(900)]
    assert here.roster().size == 901
    node.others.append(member("newcomer"))
    now += GRACE_S - RENEW_S
    assert here.roster().size == 902
