"""The coordinator's decisions, rule by rule."""

import sys
from dataclasses import replace

import pytest

from mirror.p2p.coordination import leases
from mirror.p2p.coordination.leases import (
    AGAIN_S,
    AHEAD_BYTES,
    BARREN_S,
    CLOSED_S_MAX,
    CONTEST_S,
    DETOUR_S,
    DONE_S,
    DOUBTED_S,
    ESCAPES_S,
    GONE_S,
    GRACE_S,
    MISSED_S,
    NEARLY_S,
    OBJECT_IDLE_S,
    PATIENCE_S,
    REFUSED_S,
    RENEW_S,
    RENEWED_S,
    SECOND_GRACE_S,
    SEVERAL,
    STARVED_S,
    STRANDED_S,
    GrowingQuota,
)
from mirror.p2p.coordination.messages import (
    Claim,
    Closed,
    End,
    Follow,
    Given,
    Lead,
    Probe,
    Release,
    Scope,
    Small,
    Verdict,
    Wait,
)
from tests.unit.p2p.coordination.desk import OBJECT, Desk

AN_INSTANT_S = 0.001


def test_the_first_node_that_claims_leads_and_the_others_follow() -> None:
    desk = Desk()
    assert desk.claim("ann") == Lead()
    assert desk.claim("bob") == Follow("ann")
    assert desk.claim("cyd") == Follow("ann"), "and not somebody who waits as well"


def kept_by_ann() -> Desk:
    """Ann has fetched the object early, two minutes ago."""
    desk = Desk()
    desk.claim("ann")
    word = Release(desk.scope, OBJECT, End.DONE, small=Small("text/plain", b"small"), is_early=True)
    desk.leases.answer("ann", word, desk.now)
    desk.wait(120)
    return desk


def test_late_members_are_sent_to_the_node_that_keeps_an_object_for_its_runtime() -> None:
    desk = kept_by_ann()
    assert desk.claim("bob") == desk.claim("cyd") == Follow("ann")
    desk.wait(leases.QUEUE_S_MAX)
    assert desk.claim("bob") == Lead()


@pytest.mark.parametrize("about", [{"absent": ("ann",)}, {"lost": ("ann",)}, {"waited_s": STRANDED_S}])
def test_a_member_leads_if_the_keeper_has_not_served_it(about) -> None:
    desk = kept_by_ann()
    assert desk.contest("bob", **about) == [Lead()]
    desk.release("bob", End.REFUSED)
    assert desk.claim("cyd", known=True) == Lead()


def test_a_keeper_that_is_gone_or_claims_again_is_not_followed() -> None:
    assert kept_by_ann().claim("ann") == Lead()
    desk = kept_by_ann()
    desk.gone.add("ann")
    assert desk.claim("bob") == Lead()


def test_each_object_and_each_scope_has_a_lease_of_its_own() -> None:
    desk = Desk()
    assert desk.claim("ann") == Lead()
    assert desk.leases.answer("bob", Claim(Scope.ZONE, OBJECT), desk.now) == Lead()
    assert desk.leases.answer("bob", Claim(Scope.CLUSTER, "another"), desk.now) == Lead()


def test_a_leader_that_claims_again_still_leads() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.claim("bob")
    assert desk.claim("ann") == Lead()


def test_a_lease_that_is_renewed_holds() -> None:
    desk = Desk()
    desk.claim("ann")
    for _ in range(100):
        desk.wait(RENEW_S)
        desk.renew("ann")
    assert desk.claim("bob") == Follow("ann")


def test_a_lease_that_is_not_renewed_expires() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.wait(RENEWED_S - AN_INSTANT_S)
    assert desk.claim("bob") == Follow("ann")
    desk.wait(2 * AN_INSTANT_S)
    assert Lead() in desk.contest("bob", "cyd")


def test_a_leader_that_has_left_loses_its_lease() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.claim("bob")
    desk.gone.add("ann")
    desk.wait(GONE_S + AN_INSTANT_S)
    assert desk.claim("bob") == Wait(AGAIN_S)
    desk.wait(AGAIN_S)
    assert desk.claim("bob") == Lead()


def test_a_leader_that_is_thought_to_be_gone_and_renews_is_followed() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.gone.add("ann")
    desk.wait(RENEW_S)
    desk.renew("ann")
    assert desk.claim("bob") == Follow("ann")


def test_a_new_leader_replaces_one_that_has_left() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.gone.add("ann")
    desk.wait(GONE_S + AN_INSTANT_S)
    desk.renew("bob", 7)
    assert desk.claim("cyd") == Follow("bob")


def test_a_leader_that_makes_progress_keeps_its_lease_although_a_follower_lost_it() -> None:
    desk = Desk()
    desk.claim("ann")
    assert desk.claim("bob", lost=("ann",)) == Wait(AGAIN_S)
    desk.wait(RENEW_S)
    desk.renew("ann", 1)
    desk.wait(DOUBTED_S)
    assert desk.claim("cyd") == Follow("ann")


def test_the_only_node_that_cannot_reach_the_leader_follows_another_follower() -> None:
    desk = Desk()
    desk.claim("ann")
    assert desk.claim("bob") == Follow("ann")
    lost = {"lost": ("ann",), "waited_s": DETOUR_S}
    assert desk.claim("cyd", **lost) == Wait(AGAIN_S), "ann may be gone"
    desk.wait(RENEW_S)
    desk.renew("ann", 1)
    desk.wait(RENEW_S)
    assert desk.claim("cyd", **lost) == Follow("bob")
    assert desk.claim("cyd", **lost, absent=("bob",)) == Wait(AGAIN_S), "bob has nothing for cyd"
    assert desk.claim("bob", **lost) == Wait(AGAIN_S), "bob has lost ann as well"
    assert desk.claim("cyd", **lost) == Wait(AGAIN_S)


def test_a_lost_leader_that_renews_without_progress_is_replaced_by_one_node() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.renew("ann", 7)
    began = desk.now
    leading: list[str] = []
    while desk.now < began + 2 * DOUBTED_S:
        told = {name: desk.claim(name, offset=5, lost=("ann",)) for name in ("bob", "cyd", "dan")}
        leading += [name for name, verdict in told.items() if verdict == Lead() and name not in leading]
        desk.wait(AGAIN_S)
        desk.renew("ann", 7)
    assert len(leading) == 1
    assert desk.claim("ann", offset=7) == Follow(leading[0])


@pytest.mark.parametrize("scope", Scope)
@pytest.mark.parametrize("comes", [0, 1])
def test_a_leader_without_bytes_is_followed_and_then_replaced_if_none_arrive(comes: int, scope: Scope) -> None:
    desk = Desk(scope=scope)
    desk.claim("ann")
    barren_s = STARVED_S if scope is Scope.ZONE else BARREN_S
    until = desk.now + barren_s
    assert desk.claim("bob", barren=("ann",)) == Follow("ann")
    while desk.now + NEARLY_S < until:
        desk.wait(RENEW_S)
        desk.renew("ann", comes)
    rest_s = until - desk.now
    told = [desk.claim(name, barren=("ann",)) for name in ("bob", "cyd", "bob")]
    assert told == [Follow("ann") if comes or name == "cyd" else Wait(rest_s) for name in ("bob", "cyd", "bob")]
    desk.wait(rest_s)
    assert desk.claim("bob", barren=("ann",)) == (Follow("ann") if comes else Wait(AGAIN_S))
    desk.wait(AGAIN_S)
    assert desk.claim("bob", barren=("ann",)) == (Follow("ann") if comes else Lead())


def test_a_leader_that_claims_again_yields_to_a_successor_and_continues_if_there_is_none() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.claim("bob", barren=("ann",))
    desk.wait(BARREN_S - AN_INSTANT_S)
    assert desk.claim("ann") == Lead()
    desk.wait(2 * AN_INSTANT_S)
    assert desk.claim("ann") == Wait(AGAIN_S)
    desk.wait(DOUBTED_S)
    assert desk.claim("ann") == Lead()
    assert desk.claim("bob", barren=("ann",)) == Follow("ann")


@pytest.mark.parametrize("done", [False, True])
def test_a_leader_that_dropped_the_bytes_that_followers_need_is_replaced_for_them(done: bool) -> None:
    desk = Desk(scope=Scope.ZONE)
    desk.claim("ann")
    desk.renew("ann", 50)
    assert desk.claim("bob", absent=("ann",)) == Follow("ann")
    for offset in (100, 150):
        desk.wait(STARVED_S / 2)
        desk.renew("ann", offset)
    if done:
        desk.release("ann", End.DONE)
        assert desk.claim("bob", absent=("ann",)) == Follow("ann")
        return
    assert desk.claim("bob", absent=("ann",)) == Wait(AGAIN_S)
    desk.wait(AGAIN_S)
    assert desk.claim("bob", absent=("ann",)) == Lead()
    desk.renew("ann", 200)
    assert desk.claim("cyd") == Follow("bob")


def test_a_leader_that_is_behind_a_follower_causes_no_second_leader() -> None:
    desk = Desk(scope=Scope.ZONE)
    desk.claim("ann")
    desk.renew("ann", 50)
    for _ in range(10):
        assert desk.claim("bob", offset=50, absent=("ann",)) == Follow("ann")
        desk.wait(RENEW_S)
        desk.renew("ann", 50)


def deposed() -> Desk:
    """Ann had no bytes for some time, so bob leads now and has none either. Ann does not know, and continues."""
    desk = Desk()
    desk.claim("ann")
    desk.claim("bob", barren=("ann",))
    for _ in range(2):
        desk.wait(BARREN_S / 2)
        desk.renew("ann")
    assert desk.claim("bob") == Wait(AGAIN_S)
    desk.wait(AGAIN_S)
    assert desk.claim("bob") == Lead()
    return desk


def test_a_slow_leader_regains_its_lease_if_it_progresses_while_its_successor_has_nothing() -> None:
    desk = deposed()
    desk.renew("ann")
    assert desk.claim("cyd") == Follow("bob")
    desk.renew("ann", 1)
    assert desk.claim("cyd") == Follow("ann")
    desk.renew("bob", 1)
    assert desk.claim("cyd") == Follow("ann")


def test_a_slow_leader_is_followed_if_it_finishes_while_its_successor_has_nothing() -> None:
    desk = deposed()
    small = Small("text/plain", b"x")
    desk.release("ann", End.DONE, small=small)
    assert desk.claim("cyd") == Given(small)


def test_a_slow_leader_does_not_replace_a_successor_that_has_bytes() -> None:
    desk = deposed()
    desk.renew("bob", 1)
    desk.renew("ann", 2)
    assert desk.claim("cyd") == Follow("bob")
    desk.release("ann", End.DONE)
    assert desk.claim("cyd") == Follow("bob")


def test_a_replaced_leader_without_progress_does_not_regain_its_lease() -> None:
    desk = deposed()
    desk.renew("bob", 40)
    desk.release("bob", End.LOST)
    desk.renew("ann")
    assert desk.claim("cyd", offset=40, lost=("bob",)) == Wait(AGAIN_S)
    desk.wait(AGAIN_S)
    assert desk.claim("cyd", offset=40, lost=("bob",)) == Lead()


def test_a_finished_leader_is_not_doubted_for_earlier_reports() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.claim("bob", lost=("ann",))
    desk.release("ann", End.DONE)
    assert desk.claim("bob", barren=("ann",)) == Follow("ann")
    assert desk.claim("cyd") == Follow("ann")


def test_a_leader_that_pauses_far_ahead_of_the_follower_that_lost_it_keeps_its_lease() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.renew("ann", 2 * AHEAD_BYTES)
    desk.claim("bob", offset=AHEAD_BYTES, lost=("ann",))
    for _ in range(10):
        desk.wait(RENEW_S)
        desk.renew("ann", 2 * AHEAD_BYTES)
    assert desk.claim("cyd") == Follow("ann")


def test_a_leader_is_not_doubted_because_its_predecessor_had_no_bytes() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.claim("bob", barren=("cyd",))
    desk.wait(DOUBTED_S + AN_INSTANT_S)
    assert desk.claim("bob") == Follow("ann")


def test_a_leader_regains_its_expired_lease_if_no_other_node_has_it() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.claim("bob", lost=("ann",))
    desk.wait(DOUBTED_S + AN_INSTANT_S)
    desk.renew("ann", 1)
    assert desk.claim("cyd") == Follow("ann")


def test_a_leader_that_a_follower_lost_and_that_does_not_renew_is_replaced() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.claim("bob", lost=("ann",))
    desk.wait(DOUBTED_S - AN_INSTANT_S)
    assert desk.claim("bob", lost=("ann",)) == Wait(AGAIN_S)
    desk.wait(2 * AN_INSTANT_S)
    assert desk.claim("bob", lost=("ann",)) == Lead()
    assert desk.claim("cyd") == Follow("bob")


def test_a_leader_that_several_lost_is_replaced_when_one_renewal_is_overdue() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.renew("ann", 10)
    followers = [f"bob-{number}" for number in range(SEVERAL)]
    assert {desk.claim(follower, offset=5, lost=("ann",)) for follower in followers} == {Wait(AGAIN_S)}
    desk.wait(MISSED_S - AN_INSTANT_S)
    assert desk.claim(followers[0], offset=5, lost=("ann",)) == Wait(AGAIN_S)
    desk.wait(2 * AN_INSTANT_S)
    assert desk.claim(followers[0], offset=5, lost=("ann",)) == Lead()


def test_a_leader_that_several_lost_keeps_its_lease_if_it_renews_with_progress() -> None:
    desk = Desk()
    desk.claim("ann")
    for number in range(SEVERAL):
        desk.claim(f"bob-{number}", lost=("ann",))
    desk.renew("ann", 10)
    desk.wait(MISSED_S + AN_INSTANT_S)
    assert desk.claim("cyd") == Follow("ann")


def test_a_restarted_leader_does_not_lead_nodes_that_have_more_bytes() -> None:
    desk = Desk()
    assert desk.claim("first") == Lead()
    desk.renew("first", 50)
    assert desk.claim("second", offset=30, lost=("first",)) == Wait(AGAIN_S)
    desk.now += 1.0
    assert desk.claim("first") == Wait(AGAIN_S)
    desk.now += CONTEST_S + AN_INSTANT_S
    assert desk.claim("first") == Wait(AGAIN_S)
    assert desk.claim("second", offset=30) == Lead()
    assert desk.claim("first") == Follow("second")


def test_repeated_reports_do_not_postpone_the_end_of_a_lease() -> None:
    desk = Desk()
    desk.claim("ann")
    began = desk.now
    while desk.claim("bob", lost=("ann",)) != Lead():
        desk.wait(0.1)
        assert desk.now - began < DOUBTED_S + 2 * AGAIN_S


def test_the_orphaned_follower_with_most_bytes_leads() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.release("ann", End.LOST)
    assert desk.claim("bob", offset=5, lost=("ann",)) == Wait(AGAIN_S)
    assert desk.claim("cyd", offset=9, lost=("ann",)) == Wait(AGAIN_S)
    desk.wait(AGAIN_S)
    assert desk.claim("bob", offset=5, lost=("ann",)) == Wait(AGAIN_S)
    assert desk.claim("cyd", offset=9, lost=("ann",)) == Lead()
    assert desk.claim("bob", offset=5, lost=("ann",)) == Follow("cyd")


def test_when_the_most_advanced_does_not_come_back_another_one_leads() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.release("ann", End.LOST)
    desk.claim("cyd", offset=9, lost=("ann",))
    began = desk.now
    assert desk.contest("bob", offset=5) == [Lead()]
    assert desk.now - began <= 2 * CONTEST_S + DOUBTED_S + 3 * AGAIN_S


def test_a_leader_that_shows_up_ends_the_contest() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.claim("bob", lost=("ann",), offset=9)
    desk.renew("ann", 10)
    desk.claim("cyd")
    desk.wait(60 * AGAIN_S)
    desk.renew("ann", 11)
    desk.wait(RENEWED_S + AN_INSTANT_S)
    assert desk.claim("cyd", offset=5) == Wait(AGAIN_S), "the contenders of long ago do not count"
    desk.wait(AGAIN_S)
    assert desk.claim("cyd", offset=5) == Lead()


def test_a_finished_leader_is_followed_for_a_while() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.release("ann", End.DONE)
    desk.wait(DONE_S)
    assert desk.claim("bob") == Follow("ann")
    desk.wait(AN_INSTANT_S)
    assert desk.claim("bob") == Lead()


@pytest.mark.parametrize("later_s", [0.0, DONE_S + 1, OBJECT_IDLE_S + 1])
def test_a_finished_leader_that_is_lost_is_replaced_by_the_node_with_most_bytes(later_s: float) -> None:
    desk = Desk()
    desk.claim("ann")
    desk.release("ann", End.DONE)
    desk.wait(later_s)
    assert desk.claim("bob", lost=("ann",)) == Wait(AGAIN_S)
    assert desk.claim("cyd", lost=("ann",), offset=9) == Wait(AGAIN_S)
    assert desk.claim("dan") == Wait(AGAIN_S), "it may follow whoever has come so far"
    desk.wait(AGAIN_S)
    assert desk.claim("bob", lost=("ann",)) == Wait(AGAIN_S)
    assert desk.claim("cyd", lost=("ann",), offset=9) == Lead()
    assert desk.claim("bob", lost=("ann",)) == Follow("cyd")


def test_a_finished_leader_that_only_one_node_lost_is_replaced_at_the_next_claim() -> None:
    desk = Desk()
    assert desk.claim("bob", lost=("ann",)) == Wait(AGAIN_S)
    desk.wait(AGAIN_S)
    assert desk.claim("bob", lost=("ann",)) == Lead()


def test_a_small_object_is_in_the_answer_with_its_age() -> None:
    desk, small = Desk(), Small("text/plain", b"hello")
    desk.claim("ann")
    desk.release("ann", End.DONE, small=replace(small, age_s=1.0))
    desk.wait(2.0)
    assert desk.claim("bob", age_max_s=3.0) == Given(replace(small, age_s=3.0))
    desk.wait(DONE_S - 3.0 + AN_INSTANT_S)
    assert desk.claim("bob") == Lead()


def test_a_small_object_that_is_too_old_takes_no_memory() -> None:
    desk, body = Desk(), bytes(1000)
    desk.claim("ann")
    desk.release("ann", End.DONE, small=Small("text/plain", body))
    desk.wait(DONE_S)
    desk.leases.answer("bob", Claim(Scope.CLUSTER, "another"), desk.now)
    kept = sys.getrefcount(body)
    desk.wait(AN_INSTANT_S)
    desk.leases.answer("bob", Claim(Scope.CLUSTER, "another"), desk.now)
    assert sys.getrefcount(body) == kept - 1


def test_a_release_from_a_node_that_does_not_lead_changes_nothing() -> None:
    desk = Desk()
    desk.claim("ann")
    for end in End:
        desk.release("bob", end, 100.0, Small("text/plain", b"no"))
        assert desk.claim("cyd") == Follow("ann")
    desk.renew("bob", 99)
    assert desk.claim("cyd") == Follow("ann")


def test_after_a_refusal_a_client_with_credentials_leads_and_all_others_probe_at_once() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.release("ann", End.REFUSED)
    assert [desk.claim(f"node{number}") for number in range(30)] == [Probe()] * 30
    assert desk.claim("eve", known=True) == Lead()
    assert desk.claim("dan") == Follow("eve")


def test_when_the_leader_is_refused_a_node_with_as_many_bytes_leads() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.release("ann", End.LOST)
    assert Lead() in desk.contest("bob", offset=9)
    desk.release("bob", End.REFUSED)
    for _ in range(3):
        assert desk.claim("cyd", offset=5, known=True) == Wait(AGAIN_S)
        desk.wait(AGAIN_S)
    assert desk.claim("dan", offset=9, known=True) == Lead()
    assert desk.claim("cyd", offset=5, known=True) == Follow("dan")


def test_when_the_leader_is_refused_and_no_node_has_as_many_bytes_another_one_leads() -> None:
    desk = Desk()
    desk.claim("ann", offset=9)
    desk.release("ann", End.REFUSED)
    assert desk.claim("bob", offset=5, known=True) == Wait(AGAIN_S)
    desk.wait(2 * CONTEST_S + DOUBTED_S + 2 * AGAIN_S - AN_INSTANT_S)
    assert desk.claim("bob", offset=5, known=True) == Wait(AGAIN_S)
    desk.wait(2 * AN_INSTANT_S)
    assert desk.claim("bob", offset=5, known=True) == Lead()


def test_a_refusal_is_forgotten() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.release("ann", End.REFUSED)
    desk.wait(REFUSED_S)
    assert desk.claim("bob") == Lead()


@pytest.mark.parametrize(("retry_s", "closed_s"), [(7.0, 7.0), (1e6, CLOSED_S_MAX)])
@pytest.mark.parametrize("registry", [False, True])
def test_a_rate_limited_registry_is_not_asked_until_one_node_retries(
    retry_s: float, closed_s: float, registry: bool
) -> None:
    desk = Desk()
    desk.claim("ann")
    desk.release("ann", End.CLOSED, retry_s, registry=registry)
    assert desk.claim("bob") == Closed(closed_s, registry)
    desk.wait(closed_s - AN_INSTANT_S)
    assert isinstance(desk.claim("bob"), Closed)
    desk.wait(2 * AN_INSTANT_S)
    assert [desk.claim(name) for name in ("bob", "cyd")] == [Lead(), Follow("bob")]


def test_a_registry_that_did_not_answer_two_members_is_not_asked_for_a_while() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.release("ann", End.CLOSED)
    assert Lead() in desk.contest("bob"), "that it does not answer one member may be that member's fault"
    desk.release("bob", End.CLOSED)
    assert desk.claim("cyd") == Closed(PATIENCE_S, registry=False)


def test_a_node_that_waited_too_long_falls_back_within_a_quota() -> None:
    desk = Desk()
    desk.claim("ann")

    def escapes() -> int:
        desk.renew("ann")
        told = [desk.claim(f"node{number}", waited_s=PATIENCE_S) for number in range(20)]
        return sum(verdict == Lead(escape=True) for verdict in told)

    counts = []
    for _ in range(4):
        counts.append(escapes())
        for _ in range(4):
            desk.renew("ann")
            desk.wait(ESCAPES_S / 4)
    assert counts == [1, 2, 4, 8]
    assert isinstance(desk.claim("new"), Follow), "who escapes is not followed, and the leader still leads"


def test_a_node_that_waited_less_does_not_fall_back() -> None:
    desk = Desk()
    desk.claim("ann")
    assert desk.claim("bob", waited_s=PATIENCE_S - AN_INSTANT_S) == Follow("ann")


@pytest.mark.parametrize("how", ["lost", "absent"])
def test_a_node_that_cannot_follow_the_leader_falls_back_sooner(how: str) -> None:
    desk = Desk()
    desk.claim("ann")
    assert desk.claim("bob", waited_s=STRANDED_S - AN_INSTANT_S, **{how: ("ann",)}) != Lead(escape=True)
    desk.renew("ann")
    assert desk.claim("bob", waited_s=STRANDED_S, **{how: ("ann",)}) == Lead(escape=True)


def test_a_coordinator_that_took_over_gives_the_leader_time_to_show_up() -> None:
    desk = Desk()
    assert desk.claim("bob", second=True) == Wait(AGAIN_S)
    desk.renew("ann", 7)
    assert desk.claim("bob", second=True) == Follow("ann")


def test_a_coordinator_that_took_over_grants_the_lease_if_no_leader_shows_up() -> None:
    desk = Desk()
    began = desk.now
    assert desk.contest("bob", second=True) == [Lead()]
    assert desk.now - began <= SECOND_GRACE_S + AGAIN_S


def test_the_silence_of_the_previous_coordinator_shortens_the_grace_unless_this_one_is_new() -> None:
    desk = Desk()
    assert desk.claim("bob", second=True, waited_s=SECOND_GRACE_S - 0.125) == Wait(0.125)
    assert desk.claim("bob", second=True, waited_s=SECOND_GRACE_S) == Lead()
    desk = Desk(young=True)
    assert desk.claim("bob", second=True, waited_s=GRACE_S) == Wait(AGAIN_S)


def test_a_young_coordinator_gives_the_leader_time_to_show_up() -> None:
    desk = Desk(young=True)
    assert desk.claim("bob") == Wait(AGAIN_S)
    desk.wait(GRACE_S)
    assert desk.claim("bob") == Lead()


def test_a_renewal_of_an_unknown_lease_creates_it() -> None:
    desk = Desk()
    desk.renew("ann", 7)
    assert desk.claim("bob") == Follow("ann")


def test_a_second_leader_does_not_replace_one_that_holds_the_lease() -> None:
    desk = Desk()
    desk.claim("ann")
    desk.renew("bob", 7)
    assert desk.claim("cyd") == Follow("ann")


def test_idle_objects_are_dropped_even_behind_one_that_stays_in_use() -> None:
    desk = Desk()
    for number in range(20):
        for name in ("in use", f"once {number}"):
            desk.leases.answer("ann", Claim(Scope.CLUSTER, name), number * 0.6 * OBJECT_IDLE_S)
    assert len(desk.leases) == 3
    assert desk.leases.leaders("in use") == ["ann"]


def test_the_number_of_objects_is_limited_and_the_least_recently_used_goes_first() -> None:
    desk = Desk()

    def claim(member: str, name: str) -> Verdict:
        return desk.leases.answer(member, Claim(Scope.CLUSTER, name), desk.now)

    for name in ("one", "two", *map(str, range(leases.OBJECTS_MAX - 2)), "one", "last"):
        claim("ann", name)
    assert len(desk.leases) == leases.OBJECTS_MAX
    assert claim("bob", "one") == Follow("ann")
    assert claim("bob", "two") == Lead()


def test_an_idle_object_is_forgotten() -> None:
    desk = Desk()
    desk.contest("ann", second=True)
    desk.release("ann", End.REFUSED)
    desk.wait(OBJECT_IDLE_S + AN_INSTANT_S)
    assert desk.claim("bob", second=True) == Wait(AGAIN_S)


def test_the_quota_doubles_and_resets_after_a_pause() -> None:
    ration = GrowingQuota(1, 1.0)
    assert [ration.take(0.0), ration.take(0.5)] == [True, False]
    assert [ration.take(1.0), ration.take(1.1), ration.take(1.2)] == [True, True, False]
    assert [ration.take(100.0), ration.take(100.1)] == [True, False]
