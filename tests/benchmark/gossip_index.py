"""Measures gossip's index: the memory per (key, holder) pair, and the time of a lookup, a change and a member's
removal.

    python -m tests.benchmark.gossip_index [--members N] [--keys-per-member N] [--keys N]

Each member holds a sample of the keys, whose popularity follows Zipf's law. So some keys have a thousand holders, and
most have a few. Each call is timed separately, with a clock that itself costs about 0.05 us.
"""

import argparse
import gc
import random
import time
from typing import TYPE_CHECKING

from gossip.config import Config
from gossip.state.epoch import Epoch
from gossip.state.lookup import Lookup
from gossip.state.membership import Member, Membership
from gossip.state.or_set import Interval, MergeOutcome, ORSet, Snapshot
from mirror.p2p.cluster.keys import group_of
from tests.benchmark.figures import figure, memory_bytes, quantile

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

KEY_BYTES = 33
"""The size of the mirror's keys: an algorithm byte and a sha256 digest."""
LOOKUPS = 100_000
CHANGES = 20_000
PURGES = 100
LIMIT = 64
MICRO = 1e6


def main(members: int, keys_per_member: int, distinct: int) -> None:
    rng = random.Random(1)
    keys = [content_key(rng) for _ in range(distinct)]
    shares = [sample(rng, distinct, keys_per_member) for _ in range(members)]
    gc.collect()
    before = memory_bytes()
    held = ORSet("me", Epoch(1, 1), group_of)
    # Each snapshot has its own bytes objects, like one that was decoded.
    snapshots = (snapshot(name_of(number), [bytes(bytearray(keys[i])) for i in s]) for number, s in enumerate(shares))
    filling = timed(lambda delta: assert_applied(held, delta), snapshots)
    gc.collect()
    pairs = held.index.pairs
    print(f"{members} members, {pairs} pairs, {len(held.index)} distinct keys")
    figure("memory for a pair", (memory_bytes() - before) / pairs, "B", 20)
    figure("applying a snapshot, for a pair", sum(filling) / pairs, "us")
    figure(f"applying a snapshot of {keys_per_member} keys in one call, p99", quantile(filling, 0.99) / 1000, "ms")

    lookup = Lookup(membership(members), held)
    for number in range(members):
        lookup.outdated(name_of(number))
    assert len(lookup.holders(keys[0])) == len(held.index.slots(keys[0])) > 0
    by_holders = sorted(keys, key=lambda key: len(held.index.slots(key)))
    cases = {
        "a key like any": rng.choices(keys, k=LOOKUPS),
        f"a key of {len(held.index.slots(by_holders[-1]))} holders": [by_holders[-1]] * LOOKUPS,
        "a key of nobody": [content_key(rng) for _ in range(LOOKUPS)],
    }
    for what, asked in cases.items():
        times = timed(lambda key: lookup.holders(key, LIMIT, rng.getrandbits(16)), asked)
        figure(f"lookup of {what}, p50", quantile(times, 0.5), "us")
        figure(f"lookup of {what}, p99", quantile(times, 0.99), "us", 50)
    change(held, rng, members)
    purges = timed(held.forget, [name_of(number) for number in range(min(members, PURGES))])
    figure(f"forgetting a member of {keys_per_member} keys, p99", quantile(purges, 0.99) / 1000, "ms", 5)


def change(held: ORSet, rng: random.Random, members: int) -> None:
    """Time single additions, of a new key and of a key that other members hold, and the repetition of each delta."""
    known = [key for _, key in held.elements(name_of(0))]
    for what in ("new", "known"):
        times: list[float] = []
        again: list[float] = []
        while len(times) < CHANGES:
            name = name_of(rng.randrange(members))
            epoch, version = held.at(name)
            key = rng.choice(known)
            if what == "new" or held.index.holds(held.cells[name].slot, key):
                key = content_key(rng)
            delta = Interval(name, epoch, version, version + 1, ((version + 1, key),), ())
            times += timed(lambda delta: assert_applied(held, delta), [delta])
            again += timed(held.apply, [delta])
        figure(f"applying one fresh addition, a {what} key, p50", quantile(times, 0.5), "us", 10)
        figure(f"applying one fresh addition, a {what} key, p99", quantile(times, 0.99), "us")
        figure("the same delta once more, p50", quantile(again, 0.5), "us")


def content_key(rng: random.Random) -> bytes:
    return b"\x01" + rng.randbytes(KEY_BYTES - 1)


def sample(rng: random.Random, distinct: int, count: int) -> list[int]:
    """Draw `count` distinct key numbers, low ones far more often."""
    chosen: dict[int, None] = {}
    while len(chosen) < count:
        # An approximate inverse of Zipf's distribution function with exponent 1.
        chosen[int(distinct ** rng.random()) - 1] = None
    return list(chosen)


def snapshot(owner: str, keys: list[bytes]) -> Snapshot:
    return Snapshot(owner, Epoch(1, 1), len(keys), tuple(enumerate(keys, 1)))


def membership(count: int) -> Membership:
    """Members of four zones, all of them visible."""
    known = Membership(Config(name="me", zone="zone0"), Epoch(1, 1))
    for number in range(count):
        known.learn(Member(name_of(number), Epoch(1, 1), "192.0.2.1", 1, 2, f"zone{number % 4}"), 0.0)
    return known


def name_of(number: int) -> str:
    return f"node{number:05}"


def assert_applied(held: ORSet, delta: Snapshot | Interval) -> None:
    outcome = held.apply(delta)
    assert outcome is MergeOutcome.APPLIED


def timed[T](call: Callable[[T], object], arguments: Iterable[T]) -> list[float]:
    """The microseconds that each call took."""
    times = []
    for argument in arguments:
        started = time.perf_counter()
        call(argument)
        times.append((time.perf_counter() - started) * MICRO)
    return times


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, default=1000)
    parser.add_argument("--keys-per-member", type=int, default=1000)
    parser.add_argument("--keys", type=int, default=20_000)
    options = parser.parse_args()
    main(options.members, options.keys_per_member, options.keys)
