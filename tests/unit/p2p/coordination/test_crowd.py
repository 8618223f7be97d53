"""In a large zone, followers are referred to each other, and none goes to the registry while the leader progresses."""

from collections import Counter

import pytest

from mirror.core.errors import NotYetError
from mirror.p2p.coordination.leases import DOUBTED_S, PATIENCE_S, RENEW_S, SEVERAL, Leases
from mirror.p2p.coordination.messages import Follow, Lead
from mirror.p2p.coordination.plan import TIMING, PeersAnswered, PlanState, Tick, TimedOut
from mirror.p2p.coordination.referrals import FAN_OUT, REMEMBERED_MAX, Referrals
from mirror.p2p.peers.ranking import Search
from tests.unit.p2p.coordination.desk import Desk
from tests.unit.p2p.coordination.planning_node import BARREN, ESCAPE, NOTHING, TO_CLAIMING, Node, member

IN_PIECES = {"in_pieces": True}


def crowded() -> Desk:
    """`ann` leads and makes progress, and has all the followers that she gets."""
    desk = Desk()
    assert desk.claim("ann", crowd=True) == Lead()
    desk.renew("ann", 1000)
    for number in range(FAN_OUT):
        assert desk.claim(f"early{number}", crowd=True) == Follow("ann", progress=True)
    return desk


@pytest.mark.parametrize("count", [9, 64, REMEMBERED_MAX, 1000])
def test_no_node_gets_many_referrals_and_each_is_to_an_earlier_one(count: int) -> None:
    referrals = Referrals()
    sent_to = [referrals.refer(str(number), ()) for number in range(count)]
    assert max(Counter(sent_to).values()) == FAN_OUT
    assert all(other is None or int(other) < number for number, other in enumerate(sent_to))


def test_a_follower_that_failed_is_skipped_on_the_way_to_the_leader() -> None:
    referrals = Referrals()
    last = [referrals.refer(str(number), ()) for number in range(100)][-1]
    above = referrals.refer(last, ())
    assert referrals.refer("99", ()) == last
    assert referrals.refer("99", [last]) == above
    assert referrals.refer("99", [last, above]) is None


def test_only_members_of_a_crowd_are_referred() -> None:
    desk = crowded()
    assert desk.claim("bob", crowd=True) == Follow("early0", progress=True, referred=True)
    assert desk.claim("outside the crowd") == Follow("ann")


def test_no_member_escapes_while_the_leader_makes_progress() -> None:
    desk = crowded()
    for step in range(100):
        desk.wait(RENEW_S)
        desk.renew("ann", 2000 + step)
        for name in ("early0", "bob"):
            assert desk.claim(name, crowd=True, waited_s=PATIENCE_S + step).progress


def test_one_member_escapes_when_the_leader_is_stuck() -> None:
    desk = crowded()
    desk.wait(DOUBTED_S + RENEW_S)
    desk.renew("ann", 1000)
    told = [desk.claim(f"late{number}", crowd=True, waited_s=PATIENCE_S) for number in range(20)]
    assert told.count(Lead(escape=True)) == 1


def test_a_leader_makes_no_progress_for_a_member_that_is_ahead_of_it() -> None:
    assert not crowded().claim("bob", crowd=True, offset=5000).progress


@pytest.mark.parametrize(("allowance_s", "is_replaced"), [(0.0, True), (8.0, False)])
def test_a_lagging_coordinator_keeps_a_leader_that_several_have_lost(allowance_s: float, is_replaced: bool) -> None:
    desk = Desk()
    desk.leases = Leases(lambda _: True, lambda: False, lambda: allowance_s)
    desk.claim("ann")
    told = []
    for _ in range(10):
        told += [desk.claim(f"follower{number}", lost=("ann",)) for number in range(SEVERAL)]
        desk.wait(RENEW_S)
    assert told.count(Lead()) >= 1 if is_replaced else Lead() not in told


@pytest.mark.parametrize(("progress", "starved"), [(True, False), (False, False), (True, True)])
def test_a_plan_waits_longer_only_for_a_zone_that_makes_progress(progress: bool, starved: bool) -> None:
    node = Node(wanted={**IN_PIECES, "starved": starved})
    (ask,) = node.after(*TO_CLAIMING, Follow("a-ann", progress))
    assert ask.progress == (progress and not starved)
    assert (node.after(BARREN, TIMING.hold_s, Tick()) != ESCAPE) == ask.progress


@pytest.mark.parametrize("starved", [False, True])
def test_the_last_request_for_pieces_is_not_cut_short(starved: bool) -> None:
    node = Node(wanted={**IN_PIECES, "starved": starved})
    (ask,) = node.after(*TO_CLAIMING, TIMING.hold_s - 1, Follow("a-ann"))
    assert ask.timeout_s == pytest.approx(1 if starved else TIMING.progress_hold_s - TIMING.hold_s + 1)
    assert node.after(ask.timeout_s, BARREN, Tick()) == ESCAPE


def test_a_full_leader_is_waited_for_although_the_coordinator_knows_of_no_progress() -> None:
    node = Node(wanted=IN_PIECES)
    full = PeersAnswered(Search(barren={"a-ann"}, in_pieces=member("a-ann")), error=NotYetError("no piece yet"))
    assert node.after(*TO_CLAIMING, Follow("a-ann"), full, TIMING.hold_s, Tick()) != ESCAPE


def test_a_dead_follower_is_reported_and_is_no_reason_to_ask_the_registry() -> None:
    node = Node(wanted=IN_PIECES, dead={"a-ann"}, unreachable={"a-ann"})
    node.after(*TO_CLAIMING, Follow("a-ann", referred=True))
    assert node.plan.state is PlanState.FOLLOWING
    (ask,) = node.after(NOTHING, Tick(), NOTHING)
    assert (ask.claim.lost, ask.claim.crowd) == (("a-ann",), True)


@pytest.mark.parametrize("event", [TimedOut(), Lead(escape=True)])
def test_a_node_that_gets_pieces_does_not_go_to_the_registry(event) -> None:
    node = Node(wanted=IN_PIECES)
    node.after(*TO_CLAIMING, Follow("a-ann"), BARREN, *TO_CLAIMING)
    node.gets_pieces = True
    (ask,) = node.after(TIMING.hold_s, event)
    assert (node.plan.state, ask.holders) == (PlanState.FOLLOWING, [member("a-ann")])
    assert ask.timeout_s > 0


def test_a_referred_node_asks_its_source_again_before_it_claims_again() -> None:
    node = Node(wanted=IN_PIECES)
    node.after(*TO_CLAIMING, Follow("a-ann", referred=True), BARREN, Tick())
    assert node.plan.state is PlanState.FOLLOWING
    node.after(TIMING.referred_s_max, BARREN, *TO_CLAIMING)
    assert node.plan.state is PlanState.CLAIMING
