"""The coordinator's decisions: who leads, and whom the others follow. Pure: time is an argument.

All state is soft: the next coordinator learns it from the renewals that it receives.

| a lease ends | when |
|---|---|
| `RENEWED_S` after its last renewal | always |
| after `DOUBTED_S` without progress | a follower has lost the leader |
| as soon as a renewal is overdue | `SEVERAL` followers have |
| `BARREN_S` after its start (in a zone `STARVED_S`) | a follower reports that the leader has no bytes, and none came |
| as long after the report | the leader has dropped bytes that a follower needs (`mirror.p2p.transfers.spool_window`) |
| at once | a follower has measured that it would be much faster (`mirror.p2p.coordination.overtaking`) |

On a coordinator that is short of CPU, these limits grow by its allowance (`mirror.p2p.peers.health`).

A replaced leader may only have been slow. It leads again if it makes progress while its successor has nothing.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from mirror.p2p.coordination.messages import (
    Claim,
    Closed,
    End,
    Follow,
    Given,
    Lead,
    Noted,
    Probe,
    Release,
    Renewal,
    Scope,
    Wait,
)
from mirror.p2p.coordination.referrals import Referrals

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.p2p.coordination.messages import Question, Small, Verdict

FIRST_S: Final = 0.1
"""When a leader first renews, at all its coordinators. Most layers have arrived before that."""
RENEW_S: Final = 0.4
"""How often a leader renews its lease."""
RENEWED_S: Final = 5.0
"""How long a lease holds without a renewal. A leader that stalls for less keeps it."""
DOUBTED_S: Final = 2.0
"""How long it holds without progress after a follower lost the leader: five renewals. They share the leader's link
with its uploads, so some are late. A leader that renews without progress is stuck."""
SEVERAL: Final = 5
MISSED_S: Final = 0.7
"""How long it holds without a renewal after `SEVERAL` followers lost the leader. A single one may have a bad path, or
have asked at a busy moment. A rollout in pieces stands still until a node leads; in a chain, few talk to the leader."""
BARREN_S: Final = 8.0
"""The age at which a leader without bytes is replaced. A shorter time costs more copies from a slow registry. A longer
one costs more when a leader is stuck, because the waiting nodes then escape one by one."""
STARVED_S: Final = 3.0
"""How long a zone may lack a source before it looks outside, and the age at which a zone's leader without bytes is
replaced. Its successor downloads from other zones, or waits for them too."""
NEARLY_S: Final = 1.0
"""For this long before a leader without bytes is replaced, its successor waits instead of following it, which would
delay its next claim. That saves a zone half a second when its leader is stuck, and 0.4 download times where 5 % of 150
nodes die. It can cost a second copy if the first byte takes 9 s (`python -m tests.benchmark.herd_simulation --nodes 150
--without heir`).
"""
AHEAD_BYTES: Final = 8_000_000
"""A leader that is this far ahead of the follower that lost it is not stuck: its client paused, or their connection
broke.
"""
GONE_S: Final = 2.5
"""How long a lease holds without a renewal when gossip suspects the leader, whose refutation may be late too."""
DONE_S: Final = 5.0
"""How long a finished lease is remembered. By then gossip has announced the new holder to all nodes."""
AGAIN_S: Final = 0.2
"""When to claim again if a decision is near."""
CONTEST_S: Final = 0.15
"""How long the claims of followers that lost their leader are collected, before the one with most bytes leads."""
GRACE_S: Final = 0.5
"""How long a new coordinator waits for a leader to show up before it chooses one. Leaders renew every `RENEW_S`."""
SECOND_GRACE_S: Final = 0.25
"""How long a coordinator that took over waits for a leader. It learns of each leader `FIRST_S` after the lease was
granted.
"""
LIMITED_GRACE_S: Final = 0.25
"""How long a node with little CPU waits for the lease of a large blob, so that another node can claim it first."""
TRIAL_S: Final = 30.0
"""After one member was allowed to use the registry without the lease, no other is for this long."""
HANDOVER_S: Final = 2.0
"""How long an overtaken leader has to try following its successor, before it may leave the object to its runtime."""
REFUSED_S: Final = 5.0
"""For how long after a refusal other nodes have to ask with a HEAD first."""
CLOSED_S_MAX: Final = 120.0
"""The longest time for which a registry is not asked, whatever it said."""
PATIENCE_S: Final = 12.0
"""After a client has waited this long, its node may fall back to the registry. This lets a few nodes go first, before
all of them do at `mirror.p2p.coordination.plan.Timing.hold_s`.
"""
STRANDED_S: Final = 8.0
"""Replaces `PATIENCE_S` for the only node that cannot follow the leader: two requests got no answer, in 3 s each."""
DETOUR_S: Final = 1.5
"""A node that has waited this long, and cannot reach a leader that makes progress, follows another follower. By then it
is known whether others lost the leader too.
"""
ATTACHED_S: Final = 0.5
"""A follower has found a source if it does not claim again for this long."""
FOLLOWERS_MAX: Final = 8
"""How many of the latest followers are remembered."""
UNANSWERED_MAX: Final = 2
"""When the registry has not answered this many members, the others do not ask it for as long as their clients wait."""
ESCAPES_S: Final = 2.0
"""The number of fallbacks that are allowed doubles in this period: 1, 2, 4 and so on."""
OBJECTS_MAX: Final = 10_000
"""How many objects are remembered. The least recently used is dropped first."""
OBJECT_IDLE_S: Final = 60.0


@dataclass(slots=True)
class Ration:
    """Allows `first` in the first period after a time of rest, then twice as many in each period.

    Without it 60 nodes took 60 copies of an image from a registry whose first byte took 14 s, instead of 14 (`python -m
    tests.benchmark.herd_simulation --nodes 60 --scenes very_late --without ration`).
    """

    first: int
    period_s: float
    begun_at: float = float("-inf")
    used: int = 0

    def take(self, now: float) -> bool:
        """Whether one more is allowed now."""
        periods = int((now - self.begun_at) / self.period_s) if self.used else -1
        if not 0 <= periods <= 16:
            self.begun_at, self.used, periods = now, 0, 0
        if self.used >= self.first * (2 ** (periods + 1) - 1):
            return False
        self.used += 1
        return True


@dataclass(slots=True)
class _Lease:
    leader: str
    begun_at: float
    offset: int
    barren_s: float
    heard_at: float = field(init=False)
    done_at: float | None = None
    doubted_at: float | None = None
    lost_by: set[str] = field(default_factory=set)
    stuck: bool = False
    barren: bool = False
    passed_at: float = float("inf")
    heir: str = ""
    begun_with: int = field(init=False)
    further_at: float = float("-inf")
    followers: dict[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.heard_at, self.begun_with = self.begun_at, self.offset

    def follow(self, member: str, now: float) -> Follow:
        """Send a member to the leader."""
        self.followers[member] = now
        if len(self.followers) > FOLLOWERS_MAX:
            del self.followers[next(iter(self.followers))]
        return Follow(self.leader)

    def in_crowd(
        self, member: str, claim: Claim, referrals: Referrals, now: float, allowance_s: float
    ) -> Follow | None:
        """Choose the node that a member of a large zone follows.

        Returns None if the usual rules apply: the member reports a problem with the leader, or has waited too long for
        a leader that makes no progress.
        """
        is_moving = self.done_at is not None or now - self.further_at <= DOUBTED_S + allowance_s
        progress = is_moving and (self.done_at is not None or claim.offset < self.offset)
        failed = claim.lost + claim.absent
        if not claim.crowd or self.leader in failed or not (progress or claim.waited_s < PATIENCE_S + allowance_s):
            return None
        other = referrals.refer(member, failed)
        if other is None and not progress:
            return None
        return Follow(other or self.follow(member, now).leader, progress, referred=other is not None)

    def detour(self, claim: Claim, now: float) -> Follow | None:
        """Another follower, for a member that alone cannot reach the leader."""
        if claim.waited_s < DETOUR_S or now - self.further_at > 2 * RENEW_S or self.leader not in claim.lost:
            return None
        return self._attached(claim, now)

    def late_detour(self, member: str, claim: Claim, now: float) -> Follow | None:
        """Choose a follower for a newcomer that cannot reach a finished leader. The followers are about to
        finish too.
        """
        self.followers.pop(member, None)
        if self.done_at is None or now - self.done_at > DOUBTED_S or claim.offset or self.lost_by != {member}:
            return None
        return self._attached(claim, now)

    def _attached(self, claim: Claim, now: float) -> Follow | None:
        attached = [name for name, at in self.followers.items() if now - at >= ATTACHED_S]
        return next((Follow(name) for name in reversed(attached) if name not in claim.lost + claim.absent), None)

    def replaces(self, member: str, renewal: Renewal, now: float) -> bool:
        """Whether another member that fetches the object from the registry could follow this leader instead."""
        is_well = self.doubted_at is None and now - self.further_at <= 2 * RENEW_S
        is_second = renewal.scope is Scope.CLUSTER and member != self.leader
        return is_second and is_well and renewal.offset < self.offset + AHEAD_BYTES

    @property
    def has_nothing(self) -> bool:
        """Whether no bytes have arrived since the lease was granted."""
        return self.done_at is None and self.offset <= self.begun_with

    def doubt(self, member: str, claim: Claim, now: float) -> None:
        """Record why a follower gets nothing: the leader is lost, has no bytes yet, or has dropped them."""
        self.barren |= self.leader in claim.barren
        if self.leader in claim.absent and claim.offset < self.offset:
            self.passed_at = min(self.passed_at, now)
        if self.leader in claim.lost:
            self.lost_by.add(member)
            if self.doubted_at is None:
                self.doubted_at, self.stuck = now, self.offset < claim.offset + AHEAD_BYTES

    def barren_until(self) -> float:
        """When the lease ends if the leader still lacks the bytes that a follower needs."""
        since = self.begun_at if self.barren and self.has_nothing else self.passed_at
        return since + self.barren_s if self.done_at is None else float("inf")

    def renew(self, offset: int, now: float) -> bool:
        """Record that the leader is alive and has reached `offset`. Returns whether that is progress."""
        further = offset > self.offset
        self.heard_at, self.offset = now, max(offset, self.offset)
        if further:
            self.further_at = now
        if further or not self.stuck:
            self.doubted_at = None
            self.lost_by.clear()
        return further

    def holds(self, now: float, allowance_s: float) -> bool:
        if self.done_at is not None:
            return now - self.done_at <= DONE_S + allowance_s and self.doubted_at is None
        doubted_for_s = now - self.doubted_at if self.doubted_at is not None else 0.0
        renewed_s = MISSED_S if len(self.lost_by) >= SEVERAL else RENEWED_S
        overdue_s = max(now - self.heard_at - renewed_s, doubted_for_s - DOUBTED_S)
        return overdue_s <= allowance_s and now < self.barren_until()


@dataclass(slots=True)
class _Object:
    known_since: float
    asked_at: float
    barren_s: float
    lease: _Lease | None = None
    deposed: _Lease | None = None
    small: Small | None = None
    small_at: float = 0.0
    refused_until: float = 0.0
    closed_until: float = 0.0
    registry_closed: bool = False
    unanswered: set[str] = field(default_factory=set)
    contest_since: float | None = None
    contenders: dict[str, int] = field(default_factory=dict)
    escapes: Ration = field(default_factory=lambda: Ration(1, ESCAPES_S))
    referrals: Referrals = field(default_factory=Referrals)
    tried_by: str = ""
    tried_at: float = float("-inf")
    direct_at: float = float("-inf")
    limited: set[str] = field(default_factory=set)  # two of the members with little CPU that have claimed it

    def lead(self, member: str, offset: int, now: float) -> None:
        """Grant the lease to a member."""
        self.lease = _Lease(member, now, offset, self.barren_s)
        self.referrals.leads(member)

    def still_leads(self, lease: _Lease, claim: Claim, now: float) -> Lead | Wait:
        """The answer to a leader that claims again. It has to wait while another node is about to take over."""
        overdue_s = now - lease.barren_until()
        if 0 <= overdue_s < DOUBTED_S:
            return Wait(AGAIN_S)
        if overdue_s >= 0 or lease.done_at is not None or claim.offset < lease.offset:
            self.lead(lease.leader, claim.offset, now)
        else:
            lease.renew(claim.offset, now)
        return Lead()

    def allow_trial(self, member: str, claim: Claim, lease: _Lease | None, now: float) -> Lead | Follow | Closed:
        """Let one member at a time sample the registry. `lease` is that of a running download."""
        if lease is not None and lease.leader not in {claim.slow, member}:
            return Follow(lease.leader)
        if member != self.tried_by and now - self.tried_at < TRIAL_S:
            return Closed(TRIAL_S, registry=False)
        self.tried_by, self.tried_at = member, now
        return Lead()

    def allow_direct(self, member: str, lease: _Lease | None, now: float) -> Lead | Closed:
        """Decide whether a member may leave the object to its runtime (`mirror.p2p.coordination.direct_download`)."""
        is_followed = lease is not None and lease.leader == member and bool(lease.followers)
        is_handed_over = lease is not None and lease.leader == self.tried_by and now - lease.begun_at < HANDOVER_S
        if is_followed or is_handed_over or self.limited - {member} or now - self.direct_at < TRIAL_S:
            return Closed(TRIAL_S, registry=False)
        self.direct_at = now
        return Lead()

    def overtake(self, member: str, claim: Claim, lease: _Lease | None, now: float) -> Lead | Wait:
        """Grant the lease to the first member that leaves a slow uploader. `lease` is that of a running download."""
        if lease is not None and (lease.leader != claim.slow or lease.offset >= claim.slow_below):
            return Wait(AGAIN_S)
        self.lead(member, claim.offset, now)
        self.deposed = None
        self.settle()
        return Lead()

    def confirm(self, member: str, offset: int, now: float) -> None:
        """A member has received its first bytes, so it keeps or regains the lease."""
        if self.lease is None or self.lease.leader != member or self.lease.done_at is not None:
            self.lead(member, offset, now)
            self.deposed = None
            self.settle()
        assert self.lease is not None
        self.lease.renew(offset + 1, now)

    def settle(self) -> None:
        """End the contest, because there is a leader."""
        self.contest_since = None
        self.contenders.clear()

    def given(self, claim: Claim, now: float) -> Given | None:
        """The object itself, if it is here and fresh enough. A stale one has to be fetched again."""
        if self.small is None:
            return None
        age_s = self.small.age_s + now - self.small_at
        if age_s <= min(DONE_S, claim.age_max_s):
            return Given(replace(self.small, age_s=age_s))
        self.small = self.lease = None
        return None

    def former(self, member: str, now: float) -> _Lease | None:
        """The lease that was taken from this member, if it still renews it.

        Without this rule 60 nodes took 60 copies from a registry whose first byte took 9 s, instead of 2 (`python -m
        tests.benchmark.herd_simulation --nodes 60 --scenes late --without deposed`).
        """
        former = self.deposed
        return former if former and former.leader == member and now - former.heard_at <= RENEWED_S else None

    def restored(self, former: _Lease) -> bool:
        """Return the lease to its former leader if the successor has no bytes yet. Returns whether it did."""
        if self.lease is None or not self.lease.has_nothing:
            return False
        self.lease, self.deposed = former, None
        return True


class Leases:
    """All objects that this node coordinates. `alive` says whether a member is, and `young` whether this node is new.

    A lease holds for `allowance_s` longer: among busy nodes, renewals and gossip are late.
    """

    def __init__(
        self, alive: Callable[[str], bool], young: Callable[[], bool], allowance_s: Callable[[], float] = float
    ) -> None:
        self._allowance_s = allowance_s
        self._alive = alive
        self._young = young
        self._objects: OrderedDict[tuple[Scope, str], _Object] = OrderedDict()
        self._smalls: deque[tuple[float, _Object]] = deque()  # those that came with the object itself, oldest first

    def __len__(self) -> int:
        return len(self._objects)

    def leaders(self, object_name: str) -> list[str]:
        """The leaders of an object that this coordinator knows."""
        known = (self._objects.get((scope, object_name)) for scope in Scope)
        return [each.lease.leader for each in known if each is not None and each.lease is not None]

    def answer(self, member: str, question: Question, now: float) -> Verdict:
        """Answer a member's question."""
        match question:
            case Claim() if question.slow:
                return self._slow_claim(member, question, self._object(question, now), now)
            case Claim():
                known = self._object(question, now)
                if question.limited and len(known.limited) < 2:
                    known.limited.add(member)
                return self._claim(member, question, known, now)
            case Renewal():
                known = self._object(question, now)
                self._renew(member, question, known, now)
                if known.lease is not None and known.lease.replaces(member, question, now):
                    return Follow(known.lease.leader)
            case Release():
                self._release(member, question, self._object(question, now), now)
        return Noted()

    def _slow_claim(self, member: str, claim: Claim, known: _Object, now: float) -> Verdict:
        """Answer a member whose download is already running, and too slow."""
        lease = known.lease
        running = lease if lease is not None and lease.done_at is None and self._held(lease, now) else None
        if not claim.trial:
            return known.overtake(member, claim, running, now)
        if claim.slow == member:
            return known.allow_direct(member, running, now)
        return known.allow_trial(member, claim, running, now)

    def _claim(self, member: str, claim: Claim, known: _Object, now: float) -> Verdict:  # noqa: PLR0911 - a table
        if given := known.given(claim, now):
            return given
        lease = known.lease
        if claim.got and (lease is None or lease.leader == member or lease.has_nothing or not self._held(lease, now)):
            known.confirm(member, claim.offset, now)
            return Lead()
        if lease is not None and lease.leader == member:
            if lease.doubted_at is None or claim.offset >= lease.offset:
                return known.still_leads(lease, claim, now)
            # It crashed and came back with less than it had. Those that lost it have more, and cannot reach it yet.
            known.contest_since = known.contest_since or now
            known.lease = lease = None
        if lease is not None:
            lease.doubt(member, claim, now)
            lease.barren_s = known.barren_s + self._allowance_s()
            if verdict := self._follower(lease, member, claim, known, now):
                return verdict
        if now < known.closed_until:
            return Closed(known.closed_until - now, known.registry_closed)
        if now < known.refused_until and not claim.known:
            return Probe()  # at once: each client needs a challenge of its own before it comes with credentials
        if (rest_s := self._grace_s(claim, known, now)) > 0:
            return Wait(min(AGAIN_S, rest_s))
        # A node that lost a complete holder is seldom the only one, or the one with most bytes.
        orphaned = claim.lost or known.contest_since is not None or (lease is not None and lease.done_at is None)
        if orphaned and (waiting := _contend(member, claim, known, now, held=False)):
            return waiting
        if lease is not None and lease.done_at is None:
            known.deposed = lease if lease.passed_at > now else None
        known.lead(member, claim.offset, now)
        known.settle()
        return Lead()

    def _follower(self, lease: _Lease, member: str, claim: Claim, known: _Object, now: float) -> Verdict | None:
        """The answer to a member that does not have the lease; None if it may compete for it."""
        if not self._held(lease, now):
            return lease.late_detour(member, claim, now)
        follow = lease.in_crowd(member, claim, known.referrals, now, self._allowance_s())
        return follow or _behind(lease, member, claim, known, now)

    def _grace_s(self, claim: Claim, known: _Object, now: float) -> float:
        """How much longer to wait for an unknown leader. Leaders renew at all coordinators, so the time in which the
        one before this did not answer counts too."""
        waited_s = now - known.known_since
        if self._young():
            return GRACE_S - waited_s
        if claim.limited:
            return LIMITED_GRACE_S - waited_s
        return SECOND_GRACE_S - max(waited_s, claim.waited_s) if claim.second else 0.0

    def _held(self, lease: _Lease, now: float) -> bool:
        """Whether the lease holds, and its leader is alive according to gossip or to a recent renewal."""
        holds = lease.holds(now, self._allowance_s())
        return holds and (self._alive(lease.leader) or now - lease.heard_at <= GONE_S)

    def _renew(self, member: str, renewal: Renewal, known: _Object, now: float) -> None:
        lease = known.lease
        if lease is not None and lease.leader == member:
            if not lease.renew(renewal.offset, now):
                return
        elif former := known.former(member, now):
            if not former.renew(renewal.offset, now) or not known.restored(former):
                return
        elif lease is not None and self._held(lease, now):
            return
        else:
            known.lead(member, renewal.offset, now)
        known.settle()

    def _release(self, member: str, release: Release, known: _Object, now: float) -> None:
        if former := known.former(member, now):
            known.deposed = None
            if release.end is End.DONE:
                known.restored(former)
        if known.lease is None or known.lease.leader != member:
            return
        known.small = None
        match release.end:
            case End.DONE:
                known.lease.done_at, known.lease.doubted_at = now, None
                known.small, known.small_at = release.small, now
                if known.small is not None:
                    self._smalls.append((now, known))
                return
            case End.REFUSED:
                known.refused_until = now + REFUSED_S
                if known.lease.offset:
                    # It was the most advanced. A leader far behind would make the nodes ahead wait, or escape.
                    known.contest_since = now
                    known.contenders = {member: known.lease.offset}
            case End.CLOSED:
                if not self._close(member, release, known, now):
                    known.contest_since = now
            case End.LOST:
                # Its followers lose it as well, and the most advanced of them is to lead.
                known.contest_since = now
        known.lease = None

    @staticmethod
    def _close(member: str, release: Release, known: _Object, now: float) -> bool:
        """Whether to stop asking the registry. If it did not answer at all, the leader's node may be at fault."""
        if release.retry_s:
            known.closed_until = now + min(release.retry_s, CLOSED_S_MAX)
            known.registry_closed = release.registry
            return True
        known.unanswered.add(member)
        if len(known.unanswered) < UNANSWERED_MAX:
            return False
        known.unanswered.clear()
        known.closed_until = now + PATIENCE_S
        known.registry_closed = False
        return True

    def _forget_smalls(self, now: float) -> None:
        """Drop the small objects that are too old to be served."""
        while self._smalls and now - self._smalls[0][0] > DONE_S:
            at, known = self._smalls.popleft()
            if known.small is not None and known.small_at == at:
                known.small = known.lease = None

    def _object(self, question: Question, now: float) -> _Object:
        self._forget_smalls(now)
        key = question.scope, question.object
        known = self._objects.pop(key, None)
        if known is None or now - max(known.asked_at, known.closed_until) > OBJECT_IDLE_S:
            known = _Object(now, now, STARVED_S if question.scope is Scope.ZONE else BARREN_S)
        known.asked_at = now
        self._objects[key] = known
        while len(self._objects) > OBJECTS_MAX:
            self._objects.popitem(last=False)
        return known


def _behind(lease: _Lease, member: str, claim: Claim, known: _Object, now: float) -> Verdict:
    """The answer to a claim while another member's lease holds."""
    lease.followers.pop(member, None)
    patience_s = STRANDED_S if lease.leader in claim.lost + claim.absent else PATIENCE_S
    if claim.waited_s >= patience_s and known.escapes.take(now):
        return Lead(escape=True)
    if detour := lease.detour(claim, now):
        return detour
    if lease.doubted_at is not None and lease.leader in claim.lost:
        return _contend(member, claim, known, now, held=True) or Wait(AGAIN_S)
    rest_s = lease.barren_until() - now
    if rest_s <= NEARLY_S and lease.heir in {"", member}:
        lease.heir = member
        return Wait(rest_s)
    return lease.follow(member, now)


def _contend(member: str, claim: Claim, known: _Object, now: float, *, held: bool) -> Wait | None:
    """The leader was lost, so the member with most bytes leads. Returns None if that is this member.

    While the lease is still `held`, nothing is decided. Without this rule 60 nodes took 54 copies from a registry whose
    first byte took 14 s, instead of 14 (`python -m tests.benchmark.herd_simulation --nodes 60 --scenes very_late
    --without contest`).
    """
    if known.contest_since is None:
        known.contest_since = now
    known.contenders[member] = claim.offset
    undecided = held or now - known.contest_since < CONTEST_S
    late = now - known.contest_since > 2 * CONTEST_S + DOUBTED_S + 2 * AGAIN_S
    best = max(known.contenders.values())
    return Wait(AGAIN_S) if undecided or (claim.offset < best and not late) else None
