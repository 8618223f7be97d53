"""The rows of the plan's table, and what holds for any sequence of events. No clock, no I/O."""

import itertools
import random

import pytest

from mirror.core.content.trace import StepKind
from mirror.core.errors import (
    FullError,
    LeftBehindError,
    NotFoundError,
    OverQuotaError,
    RefusedError,
    UnavailableError,
    UnusableError,
)
from mirror.p2p.coordination.messages import (
    Closed,
    End,
    Follow,
    Given,
    Lead,
    Noted,
    Probe,
    Release,
    Scope,
    Seen,
    Small,
    Wait,
)
from mirror.p2p.coordination.plan import (
    SWITCH_BYTES_MIN,
    SWITCH_TRIES_MAX,
    TIMING,
    AskCoordinator,
    AskPeers,
    Discard,
    Fail,
    Hold,
    Note,
    OpenRegistry,
    PeersAnswered,
    PlanState,
    ProbeRegistry,
    RateLimited,
    RegistryAnswered,
    RegistryProgress,
    Serve,
    Sleep,
    Tick,
    TimedOut,
)
from mirror.p2p.peers.ranking import Search
from tests.unit.p2p.coordination.planning_node import BARREN, ESCAPE, NOTHING, SMALL, TO_CLAIMING, Node, member

OPENED = PeersAnswered(Search(), "a-ann")
FULL = PeersAnswered(Search(), error=FullError(()))
CRASHED = PeersAnswered(Search(lost={"a-ann"}), error=UnavailableError("a-ann crashed"))
MUCH = SWITCH_BYTES_MIN + 1

TO_LEADING = [*TO_CLAIMING, Lead()]
TO_FETCHING = [*TO_LEADING, RegistryAnswered()]
TO_FOLLOWING = [*TO_CLAIMING, Follow("a-ann")]
TO_LEADING_ZONE = [*TO_CLAIMING, Lead(), Tick()]
TO_RENEWING = [*TO_CLAIMING, Lead(), 1.0, Tick()]
TO_CONFIRMING = [*TO_LEADING_ZONE, OPENED]


def release(end: End, scope: Scope = Scope.CLUSTER, **more) -> Release:
    return Release(scope, "blob", end, **more)


ZONED = {"zoned": True}
ROWS = {
    # claim: (what the node knows, events, state, actions); a class stands for any action of that kind
    "holders are asked first": (
        {"holders": ["a-ann"]}, [Tick()], PlanState.SEEKING, [AskPeers([member("a-ann")], TIMING.hold_s)],
    ),
    "only those of this zone at first": (
        {**ZONED, "holders": ["b-bob"]}, [Tick()], PlanState.SEEKING, [AskPeers([], TIMING.hold_s, "a")],
    ),
    "one that just broke off is skipped": (
        {"holders": ["a-ann"], "wanted": {"lost": {"a-ann"}}}, [Tick()],
        PlanState.SEEKING, [AskPeers([], TIMING.hold_s)],
    ),
    "a holder that serves ends the plan": ({}, [Tick(), OPENED], PlanState.DONE, []),
    "a full holder is waited for": ({}, [Tick(), FULL], PlanState.WAITING, [Sleep]),
    "but not for ever": ({}, [Tick(), TIMING.patience_s, FULL], PlanState.CLAIMING, [AskCoordinator]),
    "a known rate limit is waited out without a claim": (
        {"rate_limit_s": 2.0}, TO_CLAIMING, PlanState.WAITING, [RateLimited(2.0), Sleep(2.0)],
    ),
    "in the end the registry is asked anyway": ({}, [Tick(), FULL, TIMING.hold_s, Tick()], PlanState.FALLBACK, ESCAPE),
    "the leader holds the lease": (
        {}, TO_LEADING, PlanState.LEADING, [Hold(Scope.CLUSTER), Note(StepKind.LED, "upstream"), OpenRegistry()],
    ),
    "an escape holds none": ({}, [*TO_CLAIMING, Lead(escape=True)], PlanState.FALLBACK, ESCAPE),
    "silent coordinators hold nothing up": ({}, [*TO_CLAIMING, TimedOut()], PlanState.FALLBACK, ESCAPE),
    "a leader that cannot serve this node is not waited for": (
        {"dead": {"a-ann"}}, TO_FOLLOWING, PlanState.FALLBACK, ESCAPE,
    ),
    "a follower asks the leader": ({}, TO_FOLLOWING, PlanState.FOLLOWING, [AskPeers([member("a-ann")], TIMING.hold_s)]),
    "and follows": ({}, [*TO_FOLLOWING, OPENED], PlanState.DONE, [Note(StepKind.FOLLOWED, "peer", "a-ann")]),
    "or starts another round": ({}, [*TO_FOLLOWING, CRASHED], PlanState.WAITING, [Sleep]),
    "a wait ends with the plan's time": (
        {}, [*TO_CLAIMING, Wait(99.0)], PlanState.WAITING, [Sleep(TIMING.hold_s)],
    ),
    "after a refusal of another client the registry is probed": (
        {}, [*TO_CLAIMING, Probe()], PlanState.PROBING, [ProbeRegistry()],
    ),
    "a failed probe fails the plan": (
        {}, [*TO_CLAIMING, Probe(), RegistryAnswered(UnavailableError())], PlanState.FAILED, [Fail],
    ),
    "a small object comes with the verdict": ({}, [*TO_CLAIMING, Given(SMALL)], PlanState.DONE, [Serve(SMALL)]),
    "unless its bytes are wrong": (
        {}, [*TO_CLAIMING, Given(Small("x/y", b"[]"))], PlanState.WAITING, [Note(StepKind.CORRUPT, "peer"), Sleep],
    ),
    "a short outage is waited out": ({}, [*TO_CLAIMING, Closed(5.0, False)], PlanState.WAITING, [Sleep(5.0)]),
    "a long one is not": ({}, [*TO_CLAIMING, Closed(7.0, False)], PlanState.FAILED, [Fail]),
    "a rate limit gets more patience": (
        {}, [*TO_CLAIMING, Closed(7.0, True)], PlanState.WAITING, [RateLimited(7.0), Sleep(7.0)],
    ),
    "a verdict that does not fit fails the plan": ({}, [*TO_CLAIMING, Noted()], PlanState.FAILED, [Fail]),
    "a refusal frees the lease for the next client": (
        {}, [*TO_LEADING, RegistryAnswered(RefusedError(401))], PlanState.FAILED, [release(End.REFUSED), Fail],
    ),
    "a 429 is reported to the coordinator": (
        {},
        [*TO_LEADING, RegistryAnswered(OverQuotaError("", 3.0))],
        PlanState.WAITING,
        [release(End.CLOSED, retry_s=3.0, registry=True), RateLimited(3.0), Sleep(3.0)],
    ),
    "so is a registry that does not answer": (
        {}, [*TO_LEADING, RegistryAnswered(UnavailableError())], PlanState.FAILED, [release(End.CLOSED), Fail],
    ),
    "after another error the next node leads": (
        {}, [*TO_LEADING, RegistryAnswered(UnusableError())], PlanState.FAILED, [release(End.LOST), Fail],
    ),
    "a zone gets a leader": (
        ZONED, TO_LEADING, PlanState.WAITING, [Hold(Scope.ZONE), Note(StepKind.LED, "peer"), Sleep(0.0)],
    ),
    "which looks in other zones": (
        {**ZONED, "holders": ["b-bob"]}, TO_LEADING_ZONE,
        PlanState.SEEKING, [AskPeers([member("b-bob")], TIMING.hold_s)],
    ),
    "as does a node that its zone lets go": (
        {**ZONED, "holders": ["b-bob"]},
        [*TO_CLAIMING, Lead(escape=True), Tick()],
        PlanState.SEEKING,
        [AskPeers([member("b-bob")], TIMING.hold_s)],
    ),
    "a zone's leader checks that it still leads": (ZONED, TO_RENEWING, PlanState.RENEWING, [AskCoordinator]),
    "it continues while its successor is undecided": (ZONED, [*TO_RENEWING, Wait(1.0)], PlanState.SEEKING, [AskPeers]),
    "it steps down for its successor": (
        ZONED,
        [*TO_RENEWING, Follow("a-ann")],
        PlanState.SEEKING,
        [release(End.LOST, Scope.ZONE), AskPeers([], TIMING.hold_s - 1, "a")],
    ),
    "it continues alone without a coordinator": (
        ZONED,
        [*TO_RENEWING, Lead(escape=True)],
        PlanState.SEEKING,
        [release(End.LOST, Scope.ZONE), AskPeers([], TIMING.hold_s - 1, None, 1.0)],
    ),
    "it asks before it accepts bytes": (ZONED, TO_CONFIRMING, PlanState.CONFIRMING, [AskCoordinator]),
    "and accepts them if it leads": (ZONED, [*TO_CONFIRMING, Lead()], PlanState.DONE, []),
    "or if time is over": (ZONED, [*TO_CONFIRMING, TimedOut()], PlanState.DONE, []),
    "or without a coordinator": (
        ZONED, [*TO_CONFIRMING, Lead(escape=True)], PlanState.DONE, [release(End.LOST, Scope.ZONE)],
    ),
    "but not if another leader was first": (
        ZONED, [*TO_CONFIRMING, Follow("a-ann")], PlanState.WAITING, [Discard(), release(End.LOST, Scope.ZONE), Sleep],
    ),
    "a leader keeps fetching": ({}, [*TO_FETCHING, RegistryProgress(MUCH)], PlanState.FETCHING, []),
    "a second leader asks the first": (
        {}, [*TO_FETCHING, RegistryProgress(MUCH, "a-ann")],
        PlanState.SWITCHING, [AskPeers([member("a-ann")], TIMING.switch_s)],
    ),
    "and becomes its follower": (
        {},
        [*TO_FETCHING, RegistryProgress(MUCH, "a-ann"), OPENED],
        PlanState.DONE,
        [release(End.LOST), Note(StepKind.FOLLOWED, "peer", "a-ann")],
    ),
    "not near the end": ({}, [*TO_FETCHING, RegistryProgress(SWITCH_BYTES_MIN, "a-ann")], PlanState.FETCHING, []),
    "not if the first is unreachable": (
        {"unreachable": {"a-ann"}}, [*TO_FETCHING, RegistryProgress(MUCH, "a-ann")], PlanState.FETCHING, [],
    ),
    "a holder that has failed already is not tried again": (
        {"holders": ["a-ann"]}, [*TO_FETCHING, RegistryProgress(MUCH)], PlanState.FETCHING, [],
    ),
}  # fmt: skip


@pytest.mark.parametrize("claim", ROWS)
def test_row(claim: str) -> None:
    known, events, state, expected = ROWS[claim]
    node = Node(**known)
    actions = node.after(*events)
    assert len(actions) == len(expected), actions
    seen = [type(action) if isinstance(each, type) else action for action, each in zip(actions, expected, strict=True)]
    assert (node.plan.state, seen) == (state, expected)


VERDICTS = [
    *(Lead(), Lead(escape=True), Follow("a-ann"), Wait(1.0), Probe(), Closed(1.0, False), Closed(99.0, True)),
    *(Given(SMALL), Given(Small("x/y", b"[]")), Seen(True), Noted(), TimedOut()),
]
FROM_PEERS = [NOTHING, OPENED, FULL, BARREN, CRASHED]
ERRORS = [RefusedError(401), NotFoundError(), UnusableError(), UnavailableError(), OverQuotaError("", 2.0)]
FROM_REGISTRY = [RegistryAnswered(error) for error in (None, *ERRORS)]
POSSIBLE = {
    # state: (the events that lead to it, those that the driver can send in it)
    PlanState.WAITING: ([], [Tick()]),
    PlanState.RENEWING: (TO_RENEWING, VERDICTS),
    PlanState.SEEKING: ([Tick()], FROM_PEERS),
    PlanState.CLAIMING: (TO_CLAIMING, VERDICTS),
    PlanState.FOLLOWING: (TO_FOLLOWING, FROM_PEERS),
    PlanState.STAYING: ([*TO_CLAIMING, Follow("a-ann", referred=True), BARREN], [Tick()]),
    PlanState.CONFIRMING: (TO_CONFIRMING, VERDICTS),
    PlanState.PROBING: ([*TO_CLAIMING, Probe()], FROM_REGISTRY),
    PlanState.LEADING: (TO_LEADING, FROM_REGISTRY),
    PlanState.FALLBACK: ([*TO_CLAIMING, TimedOut()], FROM_REGISTRY),
    PlanState.FETCHING: (TO_FETCHING, [RegistryProgress(left, rival) for left in (1, MUCH) for rival in ("", "a-ann")]),
    PlanState.SWITCHING: ([*TO_FETCHING, RegistryProgress(MUCH, "a-ann")], FROM_PEERS),
}


@pytest.mark.parametrize(
    "state", [state for state in PlanState if state not in {PlanState.DONE, PlanState.FAILED}], ids=str
)
def test_every_event_that_the_driver_can_send_has_a_row(state: PlanState) -> None:
    before, events = POSSIBLE[state]
    for event, late_s in itertools.product(events, (0.0, TIMING.hold_s)):
        node = Node(zoned=state in {PlanState.RENEWING, PlanState.CONFIRMING})
        node.after(*before)
        assert node.plan.state is state
        actions = node.after(late_s, event)
        if node.plan.state not in {PlanState.DONE, PlanState.FETCHING}:
            assert isinstance(actions[-1], Sleep | AskPeers | AskCoordinator | OpenRegistry | ProbeRegistry | Fail)


def test_a_blob_is_not_called_unknown_when_a_peer_did_not_answer() -> None:
    unknown = RegistryAnswered(NotFoundError())
    assert Node().after(*TO_LEADING, unknown)[-1] == Fail(unknown.error)
    assert type(Node().after(Tick(), CRASHED, Lead(), unknown)[-1].error) is UnavailableError


def test_a_claim_reports_progress_and_a_successful_probe() -> None:
    node = Node()
    assert not node.after(*TO_CLAIMING)[0].claim.known
    node.have = 7
    claim = node.after(Probe(), RegistryAnswered(), 1.0, *TO_CLAIMING)[0].claim
    assert (claim.known, claim.offset, claim.waited_s) == (True, 7, 1.0)


@pytest.mark.parametrize(("wanted", "lost"), [({}, ("a-ann",)), ({"is_small": True}, ())], ids=str)
def test_a_claim_reports_a_lost_holder_unless_the_object_is_small(wanted: dict, lost: tuple) -> None:
    assert Node(wanted={"lost": {"a-ann"}, **wanted}).after(*TO_CLAIMING)[0].claim.lost == lost


@pytest.mark.parametrize("unreachable", [set(), {"a-ann"}])
def test_a_lost_leader_is_forgotten_unless_it_is_still_unreachable(unreachable: set[str]) -> None:
    (ask,) = Node(unreachable=unreachable).after(*TO_FOLLOWING, CRASHED, 2 * TIMING.lost_s, *TO_CLAIMING)
    assert set(ask.claim.lost) == unreachable


def test_with_zones_a_leader_without_bytes_is_reported_late() -> None:
    assert Node().after(*TO_FOLLOWING, BARREN, *TO_CLAIMING)[0].claim.barren == ("a-ann",)
    node = Node(zoned=True)
    assert not node.after(*TO_CLAIMING, Lead(escape=True), *TO_FOLLOWING, BARREN, *TO_CLAIMING)[0].claim.barren
    assert node.after(Follow("a-ann"), TIMING.zones_barren_s + 1, BARREN, *TO_CLAIMING)[0].claim.barren


@pytest.mark.parametrize(
    ("events", "zone"),
    [
        ([*TO_FOLLOWING, CRASHED, TIMING.starved_s + 1], None),
        ([Tick(), FULL, TIMING.starved_s + 1], "a"),
        ([Tick(), FULL, TIMING.promised_s + 1], None),
        ([*TO_FOLLOWING, TIMING.promised_s + 1, BARREN], "a"),
    ],
    ids=["starved", "a slot is promised", "in vain", "no node had anything"],
)
def test_a_node_looks_beyond_its_zone_when_it_starves(events: list, zone: str | None) -> None:
    assert Node(zoned=True).after(*events, Tick())[0].zone == zone


def test_a_second_leader_starts_over_where_nodes_share_pieces() -> None:
    (fail,) = Node(wanted={"in_pieces": True}).after(*TO_FETCHING, RegistryProgress(MUCH, "a-ann"))
    assert type(fail.error) is LeftBehindError


def test_a_new_holder_is_tried_a_few_times_with_pauses() -> None:
    node = Node()
    node.after(*TO_FETCHING)
    node.holders = ["a-ann"]
    for _ in range(SWITCH_TRIES_MAX):
        assert node.after(TIMING.switch_pause_s, RegistryProgress(MUCH)) == [
            AskPeers([member("a-ann")], TIMING.switch_s)
        ]
        assert node.after(FULL, RegistryProgress(MUCH)) == []
    assert node.after(TIMING.switch_pause_s, RegistryProgress(MUCH)) == []


def answer(action, rng: random.Random):
    """Any event that may follow an action."""
    match action:
        case Sleep():
            return Tick()
        case AskPeers():
            return rng.choice([NOTHING] * 6 + [FULL, BARREN, CRASHED, OPENED])
        case AskCoordinator():
            closed = Closed(rng.uniform(0, 8), rng.random() < 0.5)
            rare = [Lead(escape=True), Probe(), Given(SMALL), Noted(), TimedOut(), closed]
            return rng.choice([Lead(), Follow("a-ann"), Wait(0.2)] * 4 + rare)
    errors = [RefusedError(401), NotFoundError(), UnavailableError(), UnavailableError("", 1), OverQuotaError("", 2)]
    return RegistryAnswered(rng.choice([None, None, *errors]))


@pytest.mark.slow
def test_every_plan_ends_in_time_and_a_failed_one_holds_no_lease() -> None:
    ends = set()
    for seed in range(2000):
        rng = random.Random(seed)
        node, held, event = Node(zoned=bool(seed % 2), holders=rng.sample(["a-ann", "b-bob"], seed % 3)), set(), Tick()
        while True:
            actions = node.after(event)
            for action in actions:
                if isinstance(action, Hold | Release):
                    assert (action.scope in held) == isinstance(action, Release), seed
                    held ^= {action.scope}
            if node.plan.state in {PlanState.DONE, PlanState.FETCHING, PlanState.FAILED}:
                break
            last = actions[-1]
            node.now += (
                last.seconds if isinstance(last, Sleep) else rng.random() * min(2, getattr(last, "timeout_s", 0))
            )
            assert node.now <= TIMING.hold_s + 2 * TIMING.pause_s_max, seed
            event = answer(last, rng)
        assert not (held and node.plan.state is PlanState.FAILED), seed
        ends.add(node.plan.state)
    assert len(ends) == 3
