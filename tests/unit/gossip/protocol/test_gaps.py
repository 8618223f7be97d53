"""`Gaps` decides which member to pull from, and whether to pull a delta or a snapshot."""

import random

from gossip.protocol.gaps import Gaps
from gossip.state.epoch import Epoch
from gossip.state.or_set import BOTTOM, ORSet, Snapshot

EPOCH = Epoch(1, 1)


def test_a_gap_that_needs_the_whole_set_is_pulled_from_version_zero() -> None:
    kept, held = Gaps(random.Random(1)), ORSet("me", EPOCH, lambda _: None)
    held.apply(Snapshot("ann", EPOCH, 1, ((1, b"key"),)))
    kept.want("ann", EPOCH, 2, "bob", 0.0)
    assert kept.due(held, ["bob"], 1.0) == {"bob": [("ann", EPOCH, 1)]}
    kept.want("ann", EPOCH, 2, "bob", 1.0, whole=True)
    assert kept.due(held, ["bob"], 3.0) == {"ann": [("ann", EPOCH, 0)]}


def test_pulls_of_whole_sets_wait_for_a_running_transfer_but_deltas_do_not() -> None:
    wanted, held = Gaps(random.Random(1)), ORSet("me", EPOCH, lambda _: None)
    held.apply(Snapshot("ann", EPOCH, 1, ((1, b"key"),)))
    wanted.want("ann", EPOCH, 2, "bob", 0.0)
    wanted.want("cyd", EPOCH, 2, "bob", 0.0)
    assert wanted.due(held, ["bob"], 1.0, receiving=True) == {"bob": [("ann", EPOCH, 1)]}
    assert wanted.due(held, ["bob"], 1.5) == {"bob": [("cyd", BOTTOM, 0)]}


def test_after_busy_the_next_member_that_revealed_the_gap_is_asked_and_then_the_owner() -> None:
    wanted, held = Gaps(random.Random(1)), ORSet("me", EPOCH, lambda _: None)
    members = ["ann", "bob", "cyd", "dan"]
    wanted.want("ann", EPOCH, 2, "bob", 0.0)
    wanted.want("ann", EPOCH, 2, "cyd", 0.0)
    assert list(wanted.due(held, members, 0.1)) == ["bob"]
    wanted.refused("bob", 0.2)
    assert list(wanted.due(held, members, 0.3)) == ["cyd"]
    wanted.refused("cyd", 0.4)
    assert not wanted.due(held, members, 0.5)
    wanted.want("ann", EPOCH, 2, "dan", 0.5)
    assert list(wanted.due(held, members, 0.6)) == ["dan"]
    wanted.refused("dan", 0.7)
    assert list(wanted.due(held, members, 1.7)) == ["ann"]
