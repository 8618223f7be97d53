"""The replica's outputs for given inputs, one situation at a time."""

import gc
import random
import tracemalloc
from dataclasses import replace

import pytest

from gossip.config import Config
from gossip.counters import Counters
from gossip.protocol import member_records
from gossip.protocol.anti_entropy import AGAIN_S, SERVED_MAX
from gossip.protocol.comparison import LISTED_MAX
from gossip.protocol.dissemination import AT_ONCE_MAX, PUBLISHED_BYTES_MAX
from gossip.protocol.outputs import Conflict, Link, Output, Publish, Reply, SaveEpoch, Send, Unlink
from gossip.protocol.replica import Replica
from gossip.protocol.snapshot_parts import PIECE_PAIRS_MAX
from gossip.state import membership, or_set
from gossip.state.cell import SORTED_KEYS
from gossip.state.epoch import Epoch
from gossip.state.membership import DROP_S, Claim, Member, Status, Visibility
from gossip.state.or_set import BOTTOM, Head, Interval, LiveSet, ORSet, Snapshot
from gossip.state.overlay import AT_ONCE_MAX as IN_ONE_STEP_MAX
from gossip.state.overlay import neighbours
from gossip.wire.codec import decode, encode
from gossip.wire.fields import COUNTER_MAX, U64_MAX
from gossip.wire.messages import (
    BUCKETS,
    CLAIMS_PER_MESSAGE_MAX,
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
    Part,
    Piece,
    Ping,
    Pull,
    Sender,
    Version,
    Versions,
)
from tests.support.steps import outcome

BEN_EPOCH = Epoch(1, 5)
BEN = Member("ben", BEN_EPOCH, "192.0.2.2", 1, 2)
CYD = Member("cyd", Epoch(1, 6), "192.0.2.3", 1, 2)


def make(name: str = "ann", counter: int = 0) -> Replica:
    return Replica(Config(name), counter=counter, rng=random.Random(1), counters=Counters())


def started(*keys: bytes) -> Replica:
    replica = make()
    for key in keys:
        assert replica.add(key, 0.0) == []
    replica.start(0.0)
    return replica


def ben(*keys: bytes) -> ORSet:
    """Ben's own set."""
    held = ORSet("ben", BEN_EPOCH, lambda _key: None)
    for key in keys:
        held.add(key)
    return held


def knowing_ben(*keys: bytes) -> tuple[Replica, ORSet]:
    """Return Ann's replica, which received Ben's record and keys at time 0, and Ben's own set."""
    replica, his = started(), ben(*keys)
    deliver(replica, Join(BEN), 0.0)
    snapshot = his.snapshot("ben")
    assert snapshot is not None
    deliver(replica, Deltas((snapshot,)), 0.0)
    return replica, his


def deliver(replica: Replica, message: Message, now: float, sequence: int = 0, member: Member = BEN) -> list[Output]:
    outputs = replica.receive(Sender(member.name, member.epoch, sequence), message, now)
    replica.check()
    return outputs


def published(outputs: list[Output]) -> list[Message]:
    return [output.message for output in outputs if isinstance(output, Publish)]


def sent(outputs: list[Output]) -> list[tuple[str, Message]]:
    return [(output.to.name, output.message) for output in outputs if isinstance(output, Send)]


def replies(outputs: list[Output]) -> list[Message]:
    return [output.message for output in outputs if isinstance(output, Reply)]


def ticks(replica: Replica, until: float) -> list[Output]:
    """Run every tick up to `until` at its deadline, and return all outputs."""
    outputs: list[Output] = []
    while replica.deadline <= until:
        outputs += replica.tick(replica.deadline)
        replica.check()
    return outputs


def heartbeat(his: ORSet, member: Member = BEN) -> Heartbeat:
    return Heartbeat(member, his.head())


def test_the_epoch_is_saved_before_anything_is_sent() -> None:
    outputs = make(counter=6).start(0.0)
    assert outputs[0] == SaveEpoch(7)
    assert isinstance(outputs[1], Publish)


def test_keys_known_before_the_start_are_the_base_of_the_epoch() -> None:
    head = started(b"b", b"a").set.head()
    assert (head.version, head.base_count) == (2, 2)


def test_the_first_change_goes_at_once_and_the_next_ones_together() -> None:
    replica = started()
    assert len(published(replica.add(b"a", 0.5))) == 1
    assert replica.add(b"b", 0.51) == []
    assert replica.remove(b"a", 0.52) == []
    assert not [m for m in published(ticks(replica, 0.599)) if isinstance(m, Deltas)]
    assert replica.deadline == 0.6
    [message] = [m for m in published(replica.tick(0.6)) if isinstance(m, Deltas)]
    assert message.deltas == (Interval("ann", replica.me.epoch, 1, 3, ((2, b"b"),), (1,)),)


def test_adding_a_present_key_or_removing_an_absent_one_publishes_nothing() -> None:
    replica = started(b"a")
    assert replica.add(b"a", 1.0) == []
    assert replica.remove(b"b", 1.0) == []
    assert replica.counters.refused_keys == 0
    replica.add(b"", 1.0)
    assert replica.counters.refused_keys == 1


def test_a_large_change_is_only_announced() -> None:
    replica = started()
    replica.add(b"first", 0.5)
    for number in range(PUBLISHED_BYTES_MAX // 400):
        replica.add(b"%0500d" % number, 0.55)
    assert published(replica.tick(0.6)) == [Heads((replica.set.head(),))]


def test_updates_beyond_one_publication_follow_in_the_next_and_all_precede_the_leave_message() -> None:
    replica = started()
    replica.add(b"a", 0.0)
    many = tuple(Claim(replace(BEN, name=f"member{number}")) for number in range(AT_ONCE_MAX + 10))
    for number, some in enumerate((many[:100], many[100:]), 1):
        deliver(replica, Members(some), 0.05, sequence=number)
    told = [message for message in published(ticks(replica, 0.125)) if isinstance(message, Members)]
    assert [len(message.claims) for message in told] == [AT_ONCE_MAX, 10]
    assert tuple(claim for message in told for claim in message.claims) == many
    again = tuple(Claim(replace(claim.member, refutation=1)) for claim in many)
    for number, some in enumerate((again[:100], again[100:]), 3):
        deliver(replica, Members(some), 0.13, sequence=number)
    farewell = [message for message in published(replica.leave(0.14)) if isinstance(message, Members)]
    assert tuple(claim for message in farewell[:-2] for claim in message.claims) == again


def test_a_joining_member_gets_a_reply_a_subscription_and_a_published_record() -> None:
    replica = started()
    outputs = deliver(replica, Join(BEN), 1.0)
    assert Link(BEN) in outputs
    assert published(outputs) == [Members((Claim(BEN),))]
    assert replies(outputs) == [Members((Claim(replica.me),))]
    again = deliver(replica, Join(BEN), 2.0)
    assert Link(BEN) not in again
    assert published(again) == []
    assert replies(deliver(replica, Join(CYD), 2.0, member=CYD)) == [Members((Claim(replica.me), Claim(BEN)))]


def test_a_restarted_neighbour_is_resubscribed() -> None:
    replica, _ = knowing_ben()
    restarted = replace(BEN, epoch=Epoch(2, 1))
    assert Link(restarted) in deliver(replica, Join(restarted), 1.0, member=restarted)


def test_new_updates_are_forwarded_once_and_records_go_first() -> None:
    replica, his = knowing_ben()
    his.add(b"a")
    delta = his.diff("ben", BEN_EPOCH, 0)
    assert delta is not None
    deliver(replica, Members((Claim(CYD),)), 0.01, sequence=1)
    deliver(replica, Deltas((delta,)), 0.02, member=CYD)
    deliver(replica, Deltas((delta,)), 0.03, sequence=2)
    assert [m for m in published(ticks(replica, 0.7)) if not isinstance(m, Heartbeat)] == [
        Members((Claim(CYD),)),
        Deltas((delta,)),
    ]


def test_a_full_mesh_does_not_forward_a_delta_received_from_its_owner() -> None:
    replica, his = knowing_ben()
    deliver(replica, Members((Claim(CYD),)), 0.0)
    ticks(replica, 1.1)
    his.add(b"a")
    delta = his.diff("ben", BEN_EPOCH, 0)
    assert delta is not None
    deliver(replica, Deltas((delta,)), 1.2)
    assert not [each for each in published(ticks(replica, 3.1)) if isinstance(each, Deltas)]


def test_a_full_mesh_forwards_a_relayed_delta() -> None:
    """The relaying member may be the only one that the owner can reach."""
    replica, his = knowing_ben()
    deliver(replica, Members((Claim(CYD),)), 0.0)
    ticks(replica, 1.1)
    his.add(b"a")
    delta = his.diff("ben", BEN_EPOCH, 0)
    assert delta is not None
    assert Deltas((delta,)) in published(deliver(replica, Deltas((delta,)), 1.2, member=CYD))


def test_a_larger_cluster_forwards_a_delta_from_its_owner_at_once() -> None:
    replica, his = knowing_ben()
    deliver(replica, Members(tuple(Claim(replace(CYD, name=f"cyd{number}")) for number in range(12))), 0.0)
    ticks(replica, 1.1)
    his.add(b"a")
    delta = his.diff("ben", BEN_EPOCH, 0)
    assert delta is not None
    assert Deltas((delta,)) in published(deliver(replica, Deltas((delta,)), 1.2))


def test_several_changes_of_an_owner_are_forwarded_as_one_interval() -> None:
    replica, his = knowing_ben(b"a", b"b")
    deliver(replica, Members((Claim(CYD),)), 0.0)
    ticks(replica, 1.15)
    replica.add(b"its own", 1.15)  # the following updates are batched
    for key in (b"c", b"d"):
        before = his.at("ben")[1]
        his.remove(b"a")
        his.add(key)
        delta = his.diff("ben", BEN_EPOCH, before)
        assert delta is not None
        deliver(replica, Deltas((delta,)), 1.16, member=CYD)
    deltas = [m for m in published(ticks(replica, 1.3)) if isinstance(m, Deltas)]
    assert deltas[-1].deltas == (Interval("ben", BEN_EPOCH, 2, 5, ((4, b"c"), (5, b"d")), (1,)),)


def test_a_gap_is_pulled_from_the_member_that_revealed_it_then_from_the_owner_then_given_up() -> None:
    replica, his = knowing_ben(b"a")
    deliver(replica, Members((Claim(CYD),)), 0.0)
    his.add(b"b")
    his.add(b"c")
    late = his.diff("ben", BEN_EPOCH, 2)
    assert late is not None
    deliver(replica, Deltas((late,)), 0.1, member=CYD)
    want = Pull((("ben", BEN_EPOCH, 1),))
    pulls = [(name, message) for name, message in sent(ticks(replica, 8.0)) if isinstance(message, Pull)]
    assert pulls == [("cyd", want), ("ben", want), ("ben", want)]
    assert replica.counters.gaps == 1


def test_an_out_of_order_delta_is_pulled_again_and_applies_after_its_predecessor() -> None:
    replica, his = knowing_ben(b"a")
    deltas = []
    for version, key in enumerate((b"b", b"c"), 1):
        his.add(key)
        delta = his.diff("ben", BEN_EPOCH, version)
        assert delta is not None
        deltas.append(delta)
    deliver(replica, Deltas((deltas[1],)), 0.1)
    assert replica.set.at("ben") == (BEN_EPOCH, 1)
    assert ("ben", Pull((("ben", BEN_EPOCH, 1),))) in sent(ticks(replica, 0.5))
    deliver(replica, Deltas(tuple(deltas)), 0.6)
    assert replica.set.at("ben") == (BEN_EPOCH, 3)


def test_a_heartbeat_with_a_newer_version_causes_a_pull() -> None:
    replica, his = knowing_ben(b"a")
    his.add(b"b")
    deliver(replica, heartbeat(his), 0.1)
    assert ("ben", Pull((("ben", BEN_EPOCH, 1),))) in sent(ticks(replica, 0.2))


def test_lookups_ignore_a_replaced_cell_while_it_is_swept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(or_set, "SWEEP_ELEMENTS", 1)
    replica, _ = knowing_ben(b"a", b"b", b"c", b"d")
    assert replica.lookup.holders(b"d") == [BEN]
    for change in (
        LiveSet("ben", BEN_EPOCH, 4, 8, (), (1,)),
        Snapshot("ben", BEN_EPOCH, 9, ((9, b"c"),)),
    ):
        deliver(replica, Deltas((change,)), 0.1)
        kept = {key for _, key in replica.set.elements("ben")}
        for key in (b"a", b"b", b"c", b"d"):
            assert replica.lookup.holders(key) == ([BEN] if key in kept else [])
    assert not replica.set.swept
    ticks(replica, 0.1)
    assert replica.set.swept


def test_an_audit_mismatch_drops_the_cell_and_pulls_a_snapshot() -> None:
    replica, his = knowing_ben(b"a")
    head = replace(his.head(), audit=his.head().audit ^ 1)
    deliver(replica, Heartbeat(BEN, head), 0.1)
    assert replica.counters.audit_mismatches == 1
    assert ("ben", Pull((("ben", BOTTOM, 0),))) in sent(ticks(replica, 0.2))


def test_a_lost_published_message_leads_to_a_comparison_with_its_sender() -> None:
    replica, his = knowing_ben()
    deliver(replica, heartbeat(his), 0.1, sequence=1)
    deliver(replica, heartbeat(his), 0.2, sequence=3)
    assert replica.counters.gaps == 1
    assert [(name, type(m)) for name, m in sent(ticks(replica, 0.25))] == [("ben", Compare)]


def compare(replica: Replica, other: Replica, name: str = "ben") -> list[Message]:
    """Return `replica`'s replies to a `Compare` from `other`, which has this name."""
    _, message = other.join()
    assert isinstance(message, Compare)
    return replies(replica.receive(Sender(name, other.me.epoch), message, 3.0))


def pair() -> tuple[Replica, Replica]:
    """Return Ann and Ben, who know each other's record and have no keys."""
    ann, ben = started(), make("ben")
    ben.start(0.0)
    for one, other in ((ann, ben), (ben, ann)):
        one.receive(Sender(other.me.name, other.me.epoch), Members((Claim(other.me),)), 0.0)
        head = Heartbeat(other.me, other.set.head())
        one.receive(Sender(other.me.name, other.me.epoch), head, 0.0)
    return ann, ben


def exchange(asker: Replica, asked: Replica, message: Message, now: float) -> list[Message]:
    """Send a message to `asked`, deliver replies back and forth until none is left, and return all messages."""
    said, turn = [message], [(asked, asker, message)]
    while turn:
        receiver, speaker, words = turn.pop(0)
        outputs = receiver.receive(Sender(speaker.me.name, speaker.me.epoch), words, now)
        turn += [(speaker, receiver, answer) for answer in replies(outputs)]
        said += replies(outputs)
        receiver.check()
    return said


def asks(replica: Replica, until: float) -> Compare:
    """Return the first `Compare` that a replica sends up to `until`."""
    return next(message for _, message in sent(ticks(replica, until)) if isinstance(message, Compare))


def test_a_comparison_of_equal_states_is_not_answered() -> None:
    ann, ben = pair()
    assert compare(ann, ben) == []


@pytest.mark.slow
def test_a_replica_that_is_behind_receives_the_missing_state_in_parts() -> None:
    ann, ben = pair()
    keys = [b"key%d" % number for number in range(3000)]
    for key in keys:
        ben.add(key, 0.2)
    said = exchange(ann, ben, asks(ann, 2.5), 2.5)
    parts = [message for message in said if isinstance(message, Part)]
    count = -(-len(keys) // PIECE_PAIRS_MAX)
    assert [part.number for part in parts] == list(range(1, count + 1))
    assert [part.last for part in parts] == [False] * (count - 1) + [True]
    assert ann.set.elements("ben") == ben.set.elements("ben")
    assert ann.counters.syncs == 1
    assert ben.set.elements("ann") == []


@pytest.mark.slow
def test_many_differences_are_repaired_over_several_rounds() -> None:
    ann, ben = pair()
    many = [replace(CYD, name=f"member{number}") for number in range(2 * LISTED_MAX)]
    elsewhere = [replace(CYD, name=f"other{number}") for number in range(2 * LISTED_MAX)]
    for replica, members in ((ann, elsewhere), (ben, many)):
        for start in range(0, len(members), 100):
            batch = members[start : start + 100]
            replica.receive(Sender("cyd", CYD.epoch), Members(tuple(map(Claim, batch))), 0.1)
    rounds: list[Versions] = []
    for turn in range(20):
        now = 2.5 + turn / 5
        ann._anti_entropy.compare_with("ben", now)
        questions = [message for name, message in sent(ann.tick(now)) if name == "ben"]
        rounds += [m for question in questions for m in exchange(ann, ben, question, now) if isinstance(m, Versions)]
    assert {member.name for member in many} <= ann.membership.others.keys()
    assert len(rounds) > 2
    assert all(len(message.versions) < LISTED_MAX + 100 for message in rounds)


def test_a_responder_that_is_behind_starts_its_own_round() -> None:
    ann, ben = pair()
    ann.add(b"a", 0.2)
    exchange(ann, ben, asks(ann, 2.5), 2.5)
    assert [(name, type(message)) for name, message in sent(ticks(ben, 2.5))][-1:] == [("ann", Compare)]


def test_the_same_member_is_not_compared_with_again_at_once() -> None:
    ann, ben = pair()
    ticks(ann, 2.5)
    asked: list[Message] = []
    for _ in range(2):
        deliver(ann, Busy(), 2.5, member=ben.me)
        ann._anti_entropy.compare_with("ben", 2.5)
        asked += [message for _, message in sent(ann.tick(2.5))]
    assert list(map(type, asked)) == [Compare]
    assert isinstance(asks(ann, 2.5 + AGAIN_S), Compare)


def test_a_replica_with_a_set_of_an_earlier_epoch_is_sent_only_the_head() -> None:
    replica, _ = knowing_ben()
    former = Version("ann", Epoch(1, 0), 7, replica.me.life, Status.ALIVE)
    his = Version("ben", *replica.set.at("ben"), BEN.life, Status.ALIVE)
    assert former.epoch < replica.me.epoch
    assert replies(deliver(replica, Versions(tuple(range(BUCKETS)), (former, his)), 0.2)) == [
        Heads((replica.set.head(),)),
        Part(1, last=True),
    ]


def test_requests_beyond_the_serving_limit_get_busy() -> None:
    replica = started(b"a")
    others = [replace(BEN, name=f"member{number}") for number in range(SERVED_MAX + 1)]
    answers = [replies(deliver(replica, Compare(other, bytes(16)), 1.0, member=other)) for other in others]
    assert [type(answer[0]) for answer in answers] == [Buckets] * SERVED_MAX + [Busy]
    assert isinstance(replies(deliver(replica, Compare(others[-1], bytes(16)), 4.0, member=others[-1]))[0], Buckets)


@pytest.mark.slow
def test_a_transfer_takes_the_slot_of_a_member_that_only_compared() -> None:
    replica = started(*(b"%04d" % number for number in range(3000)))
    others = [replace(BEN, name=f"member{number}") for number in range(SERVED_MAX + 2)]
    for other in others[:SERVED_MAX]:
        deliver(replica, Compare(other, bytes(16)), 1.0, member=other)
    deliver(replica, Join(others[-2]), 1.0, member=others[-2])
    (first,) = replies(deliver(replica, Pull((("ann", BOTTOM, 0),)), 1.0, member=others[-2]))
    assert isinstance(first, Part)
    assert replies(deliver(replica, Compare(others[-1], bytes(16)), 1.0, member=others[-1])) == [Busy()]


def test_after_busy_a_transfer_from_another_member_is_accepted_at_once() -> None:
    ann, ben = pair()
    asks(ann, 2.5)
    deliver(ann, Members((Claim(CYD),)), 2.5, member=ben.me)
    assert isinstance(replies(deliver(ann, Buckets((1,) * BUCKETS), 2.5, member=ben.me))[0], Versions)
    deliver(ann, Busy(), 2.5, member=ben.me)
    piece = Piece("cyd", CYD.epoch, 1, True, (1,), (0,))
    deliver(ann, Part(1, last=True, keys=(b"a",), pieces=(piece,)), 2.5, member=CYD)
    assert ann.set.elements("cyd") == [(1, b"a")]


def test_a_part_out_of_sequence_is_dropped_and_abandons_the_transfer() -> None:
    replica, _ = knowing_ben()
    piece = Piece("cyd", CYD.epoch, 2, False, (1,), (0,))
    deliver(replica, Members((Claim(CYD),)), 0.1)
    deliver(replica, Part(1, last=False, keys=(b"a",), pieces=(piece,)), 0.1)
    assert replica.set.index.pairs == 1
    deliver(replica, Part(3, last=False, pieces=(piece,)), 0.1)
    assert replica.counters.dropped["part"] == 1
    assert replica.set.index.pairs == 0
    deliver(replica, Part(2, last=False), 0.1)
    assert replica.counters.dropped["part"] == 2


def test_a_new_subscription_starts_an_anti_entropy_round() -> None:
    replica, _ = knowing_ben(b"a")
    replica.connected("ben", 0.1)
    assert [(name, type(message)) for name, message in sent(ticks(replica, 0.1))] == [("ben", Compare)]
    assert sent(replica.connected("unknown", 0.1)) == []


def test_after_a_disconnect_an_ack_or_a_reconnect_proves_liveness_but_a_queued_message_does_not() -> None:
    for message, alive in ((Deltas(()), False), (Compare(BEN, bytes(16)), False), (Ack(BEN, 1), True)):
        replica, _ = knowing_ben()
        assert replica.disconnected("ben", 0.1) != [], "a ping"
        deliver(replica, message, 0.1, sequence=1)
        assert replica.membership.others["ben"].disconnected is not alive
        assert ("ben" in replica._detector._probes) is not alive
    replica, _ = knowing_ben()
    replica.disconnected("ben", 0.1)
    replica.connected("ben", 0.2)
    deliver(replica, Deltas(()), 0.2, sequence=1)
    assert replica.membership.others["ben"].visibility is Visibility.NORMAL
    assert not replica._detector._probes


def test_deltas_of_unknown_owners_and_unannounced_epochs_are_dropped() -> None:
    replica, _ = knowing_ben(b"a")
    later = Snapshot("ben", Epoch(2, 0), 1, ((1, b"z"),))
    stranger = Snapshot("stranger", BEN_EPOCH, 1, ((1, b"z"),))
    mine = Snapshot("ann", Epoch(9, 9), 1, ((1, b"z"),))
    deliver(replica, Deltas((later, stranger, mine)), 0.1)
    assert replica.counters.dropped["unknown_owner"] == 2
    assert replica.lookup.holders(b"z") == []
    assert not replica.set.holds(b"z")


def test_an_accusation_is_refuted_without_touching_content() -> None:
    replica = started(b"a")
    accused = replace(replica.me, status=Status.DOWN)
    [message] = published(deliver(replica, Members((Claim(accused),)), 1.0))
    assert message == Members((Claim(replica.me),))
    assert replica.me.rank > accused.rank
    assert replica.me.epoch == accused.epoch


@pytest.mark.parametrize("status", [Status.SUSPECT, Status.DOWN])
def test_a_refutation_is_also_sent_once_to_the_member_that_relayed_the_accusation(status: Status) -> None:
    replica, _ = knowing_ben()
    accusation = Members((Claim(replace(replica.me, status=status)),))
    answers = sent(deliver(replica, accusation, 1.0, sequence=1))
    assert answers == [("ben", Members((Claim(replica.me),)))]
    assert sent(deliver(replica, accusation, 1.0, sequence=2)) == []
    assert sent(deliver(replica, Members((Claim(replace(replica.me, status=status)),)), 1.0, member=CYD)) == []


def test_a_higher_epoch_of_this_node_is_superseded_and_saved_at_most_once_a_second() -> None:
    replica = started(b"a")
    former = replace(replica.me, epoch=Epoch(7, 1))
    outputs = deliver(replica, Members((Claim(former),)), 1.0)
    assert outputs[0] == SaveEpoch(8)
    assert replica.me.epoch.counter == 8
    assert replica.set.head().base_count == 1
    rival = replace(former, epoch=Epoch(9, 1))
    assert deliver(replica, Members((Claim(rival),)), 1.5) == []
    assert replica.counters.conflicts == 1
    assert SaveEpoch(10) in deliver(replica, Members((Claim(rival),)), 2.5)


def test_the_highest_epoch_counter_is_superseded_by_an_epoch_that_others_can_decode() -> None:
    replica = started(b"a")
    for now, former in ((1.0, Epoch(COUNTER_MAX, 1)), (3.0, Epoch(COUNTER_MAX, U64_MAX - 9))):
        outputs = deliver(replica, Members((Claim(replace(replica.me, epoch=former)),)), now)
        assert outputs[0] == SaveEpoch(COUNTER_MAX)
        assert replica.me.epoch > former
        for output in outputs[1:]:
            assert isinstance(output, Publish)
            assert decode("c", encode("c", output.sender, output.message)) == (output.sender, output.message)


def test_a_higher_epoch_at_another_address_is_pinged_and_superseded_without_a_response() -> None:
    replica = started(b"a")
    elsewhere = replace(replica.me, epoch=Epoch(7, 1), address="192.0.2.9")
    assert sent(deliver(replica, Members((Claim(elsewhere),)), 1.0)) == [("ann", Ping(replica.me, 0))]
    assert not [output for output in ticks(replica, 1.9) if isinstance(output, SaveEpoch)]
    assert SaveEpoch(8) in ticks(replica, 2.1)
    assert replica.counters.conflicts == 0


def test_a_running_node_with_the_same_name_is_a_conflict_that_stops_the_replica() -> None:
    replica = started(b"a")
    rival = replace(replica.me, epoch=Epoch(7, 1), address="192.0.2.9")
    deliver(replica, Members((Claim(rival),)), 1.0)
    assert Conflict(rival) in deliver(replica, Ack(rival, 0), 1.1, member=rival)
    assert replica.counters.conflicts == 1
    assert ticks(replica, 10.0) == []
    assert replica.add(b"b", 10.0) == []
    assert replica.leave(10.0) == []


def test_a_ping_from_a_node_with_the_same_name_is_acknowledged() -> None:
    replica = started()
    asker = replace(replica.me, epoch=Epoch(1, 0), address="192.0.2.9")
    assert replies(deliver(replica, Ping(asker, 0), 1.0, member=asker)) == [Ack(replica.me, 0)]


def test_a_sender_with_an_old_epoch_is_ignored_and_corrected_once_a_second() -> None:
    replica, his = knowing_ben()
    newer = replace(BEN, epoch=Epoch(2, 1))
    deliver(replica, Members((Claim(newer),)), 0.1)
    correction = ("ben", Members((Claim(newer),)))
    assert sent(deliver(replica, heartbeat(his), 0.2)) == [correction]
    assert sent(deliver(replica, heartbeat(his), 0.3)) == []
    assert sent(deliver(replica, heartbeat(his), 1.3)) == [correction]
    assert replica.counters.dropped["stale_epoch"] == 3


@pytest.mark.parametrize("former", [{"address": "192.0.2.99"}, {"server_key": bytes(32)}])
def test_a_correction_to_a_former_address_or_key_does_not_delay_one_to_the_current(former) -> None:
    replica, his = knowing_ben()
    deliver(replica, Members((Claim(replace(BEN, epoch=Epoch(2, 1), **former)),)), 0.1)

    def corrected(message, now):
        return [each.to for each in deliver(replica, message, now) if isinstance(each, Send)]

    assert [each.epoch for each in corrected(Members(()), 0.2)] == [Epoch(2, 1)]
    assert corrected(heartbeat(his), 0.3) == [BEN]
    assert corrected(heartbeat(his), 0.4) == corrected(Members(()), 0.5) == []


def test_a_join_from_this_node_itself_is_ignored() -> None:
    replica = started()
    sender, join = replica.join()
    assert replica.receive(sender, join, 1.0) == []
    assert replica.lookup.members() == []
    assert replica.counters.dropped["own_name"] == 0
    replica.receive(Sender("ann", Epoch(9, 9)), join, 1.0)
    assert replica.counters.dropped["own_name"] == 1


def test_a_pause_of_this_process_hides_no_member() -> None:
    replica, _ = knowing_ben(b"a")
    ticks(replica, 1.0)
    replica.tick(61.0)
    assert [member.name for member in replica.lookup.holders(b"a")] == ["ben"]


def test_leaving_publishes_the_last_change_and_then_stops() -> None:
    replica, his = knowing_ben()
    replica.add(b"a", 0.5)
    replica.add(b"b", 0.51)
    messages = published(replica.leave(0.52))
    assert [type(message) for message in messages] == [Deltas, Members, Members]
    assert replica.tick(10.0) == []
    assert deliver(replica, heartbeat(his), 10.0) == []
    assert replica.add(b"c", 10.0) == []


def test_a_member_that_left_is_unsubscribed() -> None:
    replica, _ = knowing_ben(b"a")
    left = replace(BEN, status=Status.LEFT)
    assert Unlink("ben") in deliver(replica, Members((Claim(left),)), 0.1)
    assert replica.lookup.holders(b"a") == []


def test_a_head_at_version_zero_empties_the_set_without_a_pull() -> None:
    replica, _ = knowing_ben(b"a")
    restarted = replace(BEN, epoch=Epoch(2, 1))
    empty = ORSet("ben", restarted.epoch, lambda _key: None)
    deliver(replica, heartbeat(empty, restarted), 0.1, member=restarted)
    assert replica.set.at("ben") == (restarted.epoch, 0)
    assert replica.set.elements("ben") == []


def test_lookups_follow_a_slot_that_is_reused_by_another_member() -> None:
    replica, _ = knowing_ben(b"a")
    assert [member.name for member in replica.lookup.holders(b"a")] == ["ben"]
    head = Head("ben", BEN_EPOCH, 1, 0, 0, bytes(16))
    deliver(replica, Heartbeat(BEN, head), 0.1)
    assert replica.lookup.holders(b"a") == []
    deliver(replica, Join(CYD), 0.1, member=CYD)
    deliver(replica, Deltas((Snapshot("cyd", CYD.epoch, 1, ((1, b"a"),)),)), 0.1, member=CYD)
    assert [member.name for member in replica.lookup.holders(b"a")] == ["cyd"]


def test_lookups_ignore_an_incomplete_snapshot() -> None:
    replica, _ = knowing_ben(b"a")
    deliver(replica, Join(CYD), 0.1, member=CYD)
    assert [member.name for member in replica.lookup.holders(b"a")] == ["ben"]
    first = Piece("cyd", CYD.epoch, 2, False, (1,), (0,))
    deliver(replica, Part(1, last=False, keys=(b"a",), pieces=(first,)), 0.1)
    assert [member.name for member in replica.lookup.holders(b"a")] == ["ben"]
    second = replace(first, last=True, sequences=(2,), references=(1,))
    deliver(replica, Part(2, last=True, keys=(b"b",), pieces=(second,)), 0.1)
    assert sorted(member.name for member in replica.lookup.holders(b"a")) == ["ben", "cyd"]


def test_a_joiner_that_lost_its_epoch_learns_it_from_the_reply() -> None:
    replica, _ = knowing_ben()
    higher = replace(BEN, epoch=Epoch(3, 1))
    deliver(replica, Join(higher), 0.1, member=higher)
    assert replies(deliver(replica, Join(BEN), 0.2)) == [Members((Claim(higher),))]


@pytest.mark.slow
def test_a_repeated_pull_does_not_restart_a_running_transfer() -> None:
    replica = started(*(b"%04d" % number for number in range(3000)))
    deliver(replica, Join(BEN), 0.0)

    def parts(message: Message, now: float) -> list[int]:
        return [reply.number for reply in replies(deliver(replica, message, now)) if isinstance(reply, Part)]

    pull = Pull((("ann", BOTTOM, 0),))
    assert parts(pull, 0.0) == [1]
    assert parts(More(), 0.1) == [2]
    assert parts(pull, 0.2) == []
    assert parts(More(), 0.3) == [3]
    assert parts(pull, 2.0) == [1], "it gave the other answer up"


def test_a_full_member_list_evicts_the_members_that_left_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "MEMBERS_MAX", 12)
    replica = started()
    deliver(replica, Join(BEN), 0.0)
    for number in range(100):
        spot = replace(CYD, name=f"spot{number}")
        deliver(replica, Join(spot), number)
        assert replica.lookup.members() == [BEN, spot]
        deliver(replica, Members((Claim(replace(spot, status=Status.LEFT)),)), number)
    assert list(replica.membership.gone) == [f"spot{number}" for number in range(90, 100)], "the longest gone go first"


@pytest.mark.slow
def test_the_record_of_a_departed_member_takes_the_documented_memory() -> None:
    """See `Config.forget_s`."""
    replica, count = started(), 1000

    def tell(number: int, status: Status) -> None:
        name, address = f"ip-10-0-{number}.eu-central-1.compute.internal", f"10.0.{number // 250}.{number % 250}"
        member = Member(name, Epoch(1, number << 40), address, 1, 2, "eu-central-1a", {"peer_port": "29991"}, bytes(32))
        said = Members((Claim(replace(member, status=status)),))
        replica.receive(*decode("x", encode("x", Sender("ben", BEN_EPOCH), said)), 0.0)

    gc.collect()
    tracemalloc.start()
    try:
        for number in range(count):
            tell(number, Status.ALIVE)
            tell(number, Status.LEFT)
        gc.collect()
        assert 1200 < tracemalloc.get_traced_memory()[0] / count < 2000
    finally:
        tracemalloc.stop()
    assert len(replica.membership.gone) == count


def test_a_long_isolated_node_forgets_all_members() -> None:
    """R3: it may still list members that all others have forgotten."""
    replica, _ = knowing_ben(b"a")
    half = replica.config.forget_s / 2
    replica.tick(1.0)
    deliver(replica, Ping(BEN, 1), half)
    assert Unlink("ben") not in replica.tick(half + 10.0)
    assert Unlink("ben") in replica.tick(2 * half + 1.0)
    replica.check()
    assert replica.lookup.holders(b"a") == []
    assert replica.set.index.pairs == 0
    assert isinstance(replica.join()[1], Join), "it joins anew"


@pytest.mark.slow
def test_a_large_set_is_rebased_in_steps_without_a_pull() -> None:
    keys = [number.to_bytes(2) for number in range(4 * SORTED_KEYS)]
    replica, his = knowing_ben(*keys)
    again = replace(BEN, epoch=Epoch(2, 1))
    outcome(his.begin(again.epoch))
    outputs = deliver(replica, heartbeat(his, again), 1.0, 1, again)
    his.add(b"new")
    [delta] = [his.diff("ben", again.epoch, len(keys))]
    assert delta is not None
    outputs += deliver(replica, Deltas((delta,)), 1.0, 2, again)
    assert replica.set.at("ben")[0] == BEN_EPOCH, "it is still being put in order"
    while replica.deadline == 0.0:
        outputs += replica.tick(1.0)
    replica.check()
    assert replica.set.elements("ben") == his.elements("ben"), "what came meanwhile waited for it"
    outputs += ticks(replica, 1.9)
    assert not [message for _, message in sent(outputs) if isinstance(message, Pull)]


def test_neighbours_are_computed_in_steps_and_a_member_forgotten_meanwhile_is_skipped() -> None:
    replica = started()
    others = [replace(BEN, name=f"node{number:04}", epoch=Epoch(1, number)) for number in range(1, IN_ONE_STEP_MAX + 2)]
    for start in range(0, len(others), CLAIMS_PER_MESSAGE_MAX):
        claims = tuple(map(Claim, others[start : start + CLAIMS_PER_MESSAGE_MAX]))
        replica.receive(Sender(others[0].name, others[0].epoch), Members(claims), 0.1)
    wanted = outcome(neighbours("ann", [other.name for other in others]))
    outputs: list[Output] = []
    while replica.deadline > 0.0:
        outputs += replica.tick(replica.deadline)
    dropped = next(name for name in wanted if name not in replica.membership.linked)
    replica.membership.forget(dropped)
    while replica.deadline == 0.0:
        outputs += replica.tick(1.2)
    assert sorted(replica.membership.linked) == [name for name in wanted if name != dropped]


def test_a_node_that_slept_for_long_forgets_all_members_before_it_handles_a_message() -> None:
    """R3: the first message after the sleep must not mask how long the node was isolated."""
    replica, _ = knowing_ben(b"a")
    ticks(replica, 1.0)
    woke_at = replica.config.forget_s / 2 + 2.0
    outputs = deliver(replica, Members((Claim(CYD),)), woke_at, member=CYD)
    assert Unlink("ben") in outputs
    assert list(replica.membership.others) == ["cyd"]
    assert replica.set.index.pairs == 0


def test_a_node_that_slept_forgets_members_in_steps_and_ignores_messages_meanwhile(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(member_records, "FORGOTTEN_MAX", 2)
    replica, _ = knowing_ben()
    others = [replace(BEN, name=f"node{number}") for number in range(4)]
    deliver(replica, Members(tuple(map(Claim, others))), 0.5)
    ticks(replica, 1.0)
    woke_at = replica.config.forget_s / 2 + 2.0
    left = []
    while "cyd" not in replica.membership.others:
        deliver(replica, Members((Claim(CYD),)), woke_at, member=CYD)
        left.append(list(replica.membership.others))
    assert left == [["node1", "node2", "node3"], ["node3"], ["cyd"]]


def test_the_keys_of_many_failed_members_are_dropped_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(member_records, "FORGOTTEN_MAX", 2)
    replica, _ = knowing_ben()
    others = [replace(CYD, name=f"node{number}") for number in range(5)]
    for other in others:
        deliver(replica, Members((Claim(other),)), 0.5)
        deliver(replica, Deltas((Snapshot(other.name, other.epoch, 1, ((1, b"a"),)),)), 0.5)
    deliver(replica, Members(tuple(Claim(replace(other, status=Status.DOWN)) for other in others)), 1.0)
    held = []
    for _ in others:
        deliver(replica, Ping(BEN, 1), 1.0 + DROP_S)
        replica.tick(1.0 + DROP_S)
        held.append(sum(replica.set.at(other.name) != (BOTTOM, 0) for other in others))
    assert held == [3, 1, 0, 0, 0]


def test_a_pause_extends_the_heartbeat_timeouts_but_not_beyond_the_present() -> None:
    replica, his = knowing_ben(b"a")
    deliver(replica, Join(CYD), 0.5, member=CYD)
    ticks(replica, 1.0)
    deliver(replica, heartbeat(his), 3601.0, sequence=1)
    replica.tick(3601.0)
    heard = {name: other.heard_at for name, other in replica.membership.others.items()}
    assert heard["ben"] == 3601.0
    assert 3600.0 <= heard["cyd"] < 3601.0
    assert replica.counters.suspicions == 0
    assert [member.name for member in replica.lookup.members()] == ["ben", "cyd"]


@pytest.mark.parametrize(("late_s", "is_slowed"), [(0.0, False), (0.3, True)])
def test_a_node_whose_ticks_are_late_publishes_content_less_often(late_s: float, is_slowed: bool) -> None:
    replica, now = started(), 0.0
    for _ in range(20):
        now = replica.deadline + late_s
        replica.tick(now)
    outputs = [output for step in range(20) for output in replica.add(b"%d" % step, now + 0.11 * step)]
    published = sum(isinstance(each, Publish) and isinstance(each.message, Deltas) for each in outputs)
    assert 2 <= published <= 3 if is_slowed else published == 20


def test_a_change_of_zone_outranks_the_old_record_and_reorders_the_holders() -> None:
    replica, _ = knowing_ben(b"key")
    near, hers = replace(CYD, zone="b"), ORSet("cyd", CYD.epoch, lambda _key: None)
    hers.add(b"key")
    deliver(replica, Join(near), 0.0, member=near)
    deliver(replica, Deltas((hers.snapshot("cyd"),)), 0.0, member=near)
    before = replica.me
    assert replica.lookup.holders(b"key") == [BEN, near]

    messages = published(replica.set_zone("b", 0.0) + ticks(replica, 0.5))
    assert replica.lookup.holders(b"key") == [near, BEN]
    assert any(isinstance(each, Members) and Claim(replica.me) in each.claims for each in messages)
    replica.set_zone("b", 0.5)
    assert replica.me == replace(before, zone="b", refutation=1)
