"""A replica's memory stays bounded, whatever messages it receives and however many.

tracemalloc measures how much a second, longer round of random messages adds to what the first round allocated.
"""

import gc
import itertools
import random
import tracemalloc
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

from gossip.config import Config
from gossip.counters import Counters
from gossip.errors import DecodeError
from gossip.protocol.replica import Replica
from gossip.state import or_set
from gossip.state.epoch import Epoch
from gossip.state.membership import Claim, Member, Status
from gossip.state.or_set import BOTTOM, Head, Interval, LiveSet, Snapshot
from gossip.wire.codec import DELTAS_KEPT, _known_delta, decode, encode
from gossip.wire.messages import (
    BUCKETS,
    Ack,
    Buckets,
    Busy,
    Compare,
    Deltas,
    Heads,
    Heartbeat,
    Join,
    Members,
    Message,
    More,
    Nack,
    Part,
    Piece,
    Ping,
    PingRequest,
    Pull,
    Sender,
    Version,
    Versions,
)

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.no_cover  # tracemalloc would also record each allocation of the tracer, which is slow

FIRST, SECOND = 2_000, 6_000
"""The number of messages in each round."""
GROWTH_BYTES_MAX = 256 * 1024
"""The allowed growth, for sets and tables that grow by doubling. A leak of 50 bytes per message would exceed it."""
NAMES = [f"member{number}" for number in range(8)]
EPOCHS = [Epoch(3, 1), Epoch(3, 1), Epoch(3, 1), Epoch(2, 1)]


REFUTATIONS = itertools.count()


def member(rng: random.Random) -> Member:
    """Return a random record with a rising incarnation. Otherwise a LEFT record would make all later ones stale."""
    status, refutation = rng.choice(list(Status)), next(REFUTATIONS) // 4
    return Member(rng.choice(NAMES), rng.choice(EPOCHS), "192.0.2.1", 1, 2, refutation=refutation, status=status)


def claim(rng: random.Random) -> Claim:
    said = member(rng)
    return Claim(said, f"accuser{rng.randrange(10**6)}" if said.status is Status.SUSPECT else "")


def delta(rng: random.Random) -> Interval | LiveSet | Snapshot:
    owner, epoch = rng.choice(NAMES), rng.choice(EPOCHS)
    after, version = sorted(rng.sample(range(1, 200), 2))
    adds = tuple((number, b"key%d" % rng.randrange(50)) for number in range(after + 1, min(version, after + 3) + 1))
    numbers = tuple(sorted(rng.sample(range(1, after + 1), min(after, 3))))
    kind = rng.randrange(3)
    if kind == 0:
        return Interval(owner, epoch, after, version, adds, numbers)
    return LiveSet(owner, epoch, after, version, adds, numbers) if kind == 1 else Snapshot(owner, epoch, version, adds)


def head(rng: random.Random) -> Head:
    base = rng.randrange(3)
    return Head(rng.choice(NAMES), rng.choice(EPOCHS), base + rng.randrange(100), 7, base, rng.randbytes(16))


def part(rng: random.Random) -> Part:
    keys = tuple(b"key%d" % rng.randrange(50) for _ in range(rng.randrange(3)))
    pieces = tuple(
        Piece(rng.choice(NAMES), rng.choice(EPOCHS), 200, rng.random() < 0.5, (rng.randrange(1, 100),), (0,))
        for _ in range(rng.randrange(3))
    )
    last = rng.random() < 0.2
    return Part(rng.randrange(1, 4), last, (claim(rng),), (delta(rng),), keys, pieces)


def ranking(rng: random.Random) -> tuple[str, Epoch, int]:
    return rng.choice(NAMES), rng.choice([*EPOCHS, BOTTOM]), rng.randrange(200)


def version(rng: random.Random) -> Version:
    life = (rng.choice(EPOCHS), rng.randrange(3))
    return Version(*ranking(rng), life, rng.choice(list(Status)))


def heartbeat(rng: random.Random) -> Heartbeat:
    said = member(rng)
    return Heartbeat(said, Head(said.name, said.epoch, 100, rng.randrange(3), 1, bytes(16)))


KINDS: list[Callable[[random.Random], Message]] = [
    heartbeat,
    part,
    lambda rng: Members(tuple(claim(rng) for _ in range(3))),
    lambda rng: Heads((head(rng),)),
    lambda rng: Deltas(tuple(delta(rng) for _ in range(3))),
    lambda rng: Join(member(rng)),
    lambda rng: Ping(member(rng), rng.randrange(100)),
    lambda rng: PingRequest(member(rng), rng.randrange(100), member(rng)),
    lambda rng: Ack(member(rng), rng.randrange(100)),
    lambda rng: Nack(rng.randrange(100)),
    lambda rng: Compare(member(rng), rng.randbytes(16)),
    lambda rng: Buckets(tuple(rng.getrandbits(64) for _ in range(BUCKETS))),
    lambda _dice: Busy(),
    lambda rng: Versions(tuple(rng.sample(range(BUCKETS), 50)), (version(rng),)),
    lambda rng: Pull((ranking(rng),)),
    lambda _dice: More(),
]


def allocated() -> int:
    """The traced bytes, without the cache of decoded deltas, which is bounded but takes more than a round to fill."""
    assert _known_delta.cache_info().currsize <= DELTAS_KEPT
    _known_delta.cache_clear()
    gc.collect()
    return tracemalloc.get_traced_memory()[0]


def growth(step: Callable[[random.Random], None]) -> int:
    """Repeat a step in two rounds, and return the bytes that the second round leaves allocated."""
    rng = random.Random(1)
    tracemalloc.start()
    try:
        for _ in range(FIRST):
            step(rng)
        before = allocated()
        for _ in range(SECOND):
            step(rng)
        return allocated() - before
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_random_messages_do_not_grow_a_replica() -> None:
    counters = Counters()
    replica = Replica(Config("me"), counter=0, rng=random.Random(1), counters=counters)
    replica.add(b"key1", 0.0)
    replica.start(0.0)
    now = 0.0

    def step(rng: random.Random) -> None:
        nonlocal now
        now += rng.uniform(0, 0.2)
        sender = Sender(rng.choice(NAMES), rng.choice(EPOCHS), rng.choice((0, rng.randrange(1, 10**9))))
        replica.receive(sender, rng.choice(KINDS)(rng), now)
        if replica.deadline <= now:
            replica.tick(now)

    assert growth(step) < GROWTH_BYTES_MAX
    replica.check()
    assert len(replica.membership.others) == len(NAMES)
    assert counters.audit_mismatches > 0, "what it was told reached every part"
    assert counters.gaps > 0
    assert counters.syncs > 0
    assert counters.downs > 0


@pytest.mark.slow
def test_an_owner_that_keeps_adding_never_exceeds_the_key_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The owner adds one key at a time, and sends a snapshot whenever the replica has dropped its cell."""
    monkeypatch.setattr(or_set, "KEYS_PER_OWNER_MAX", 100)
    replica, owner = (
        Replica(Config("me"), counter=0, rng=random.Random(1), counters=Counters()),
        member(random.Random(1)),
    )
    replica.start(0.0)
    replica.receive(Sender(owner.name, owner.epoch), Join(owner), 0.0)
    versions, most = itertools.count(1), 0

    def step(_dice: random.Random) -> None:
        nonlocal most
        version = next(versions)
        adds = ((version, b"key%d" % version),)
        said: Interval | Snapshot = Interval(owner.name, owner.epoch, version - 1, version, adds, ())
        if not replica.set.at(owner.name)[1]:
            said = Snapshot(owner.name, owner.epoch, version, adds)
        replica.receive(Sender(owner.name, owner.epoch), Deltas((said,)), 0.0)
        most = max(most, len(replica.set.elements(owner.name)))

    assert growth(step) < GROWTH_BYTES_MAX
    replica.check()
    assert most == 100


@pytest.mark.slow
def test_sets_that_are_replaced_faster_than_they_are_emptied_do_not_pile_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(or_set, "SWEEP_ELEMENTS", 10)
    held, versions = or_set.ORSet("me", EPOCHS[0], lambda _key: None), itertools.count(20)

    def step(_dice: random.Random) -> None:
        version = next(versions)
        adds = tuple((number, b"key%d.%d" % (version, number)) for number in range(1, 21))
        held.apply(Snapshot("owner", EPOCHS[0], version, adds))

    assert growth(step) < GROWTH_BYTES_MAX
    held.check()


@pytest.mark.slow
def test_undecodable_bytes_leak_no_memory() -> None:
    sender = Sender("ann", EPOCHS[0])
    refused = 0

    def step(rng: random.Random) -> None:
        nonlocal refused
        frames = encode("test", sender, rng.choice(KINDS)(rng))
        damaged = rng.randrange(len(frames))
        frame = bytearray(frames[damaged]) or bytearray(1)
        frame[rng.randrange(len(frame))] ^= rng.randrange(1, 256)
        frames[damaged] = bytes(frame[: rng.randrange(len(frame) + 1)])
        with suppress(DecodeError):
            decode("test", frames)
            refused -= 1
        refused += 1

    assert growth(step) < GROWTH_BYTES_MAX
    assert refused > SECOND // 2
