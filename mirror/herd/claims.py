"""Asking the coordinators: of an object, in order of rank, until one answers; and keeping a lease alive."""

from __future__ import annotations

import asyncio
import logging
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from gossip import UnansweredError
from mirror.errors import UnavailableError
from mirror.herd.leases import FIRST_S, GRACE_S, RENEW_S, RENEWED_S, Leases
from mirror.herd.messages import (
    Claim,
    End,
    Follow,
    Lead,
    Look,
    Release,
    Renewal,
    Scope,
    Seen,
    read_question,
    read_verdict,
    write,
)
from mirror.peers.deadlines import Deadlines
from mirror.peers.health import TIMING, Health
from mirror.peers.hedging import Patience

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence
    from contextlib import AbstractAsyncContextManager
    from typing import Any

    from mirror.cluster.roster import Roster
    from mirror.herd.messages import Question, Small, Verdict
    from mirror.herd.pace import Pace

ANSWER_S: Final = TIMING.answer_s
LATE_ANSWER_S: Final = TIMING.busy_answer_s
SILENT_S: Final = TIMING.reask_s
"""The defaults of `mirror.peers.health.Timing`, under their released names."""
SILENT_TRIES_MAX: Final = 60
"""How often a silent coordinator is asked again. By then gossip knows whether it is a member."""
DONE_LATE_S: Final = 0.25
"""How long the end of a short lease may wait to be told, together with others. Those who claim meanwhile follow this
node, as they would afterwards; only if it dies in that time do they wait for it, as for one that dies half-way."""
YOUNG_S: Final = 5.0
"""How long after its start a coordinator looks first whether somebody leads already."""

log = logging.getLogger(__name__)


class Members(Protocol):
    """The other members' applications."""

    async def ask(self, name: str, payload: bytes, timeout_s: float) -> bytes:
        """What a member answers. Raises `gossip.UnansweredError`."""
        ...


class Coordinator:
    """This node's part as a coordinator, and as a giver: answers what other members ask."""

    def __init__(
        self, alive: Callable[[str], bool], pace: Pace, clock: Callable[[], float], health: Health | None = None
    ) -> None:
        started_at, allowance_s = clock(), (health or Health()).allowance_s
        self._pace = pace
        self._clock = clock
        self._leases = Leases(alive, lambda: clock() - started_at < YOUNG_S, lambda: allowance_s(clock()))

    def answer(self, member: str, payload: bytes) -> bytes:
        """The verdict on what a member asks. Raises ValueError for what cannot be read."""
        question = read_question(payload)
        if isinstance(question, Look):
            return write(Seen(self._pace.too_slow(question)))
        return write(self._leases.answer(member, question, self._clock()))

    def leaders(self, object_name: str) -> list[str]:
        """Who leads an object, as far as this node coordinates it."""
        return self._leases.leaders(object_name)


class Claims:
    """How this node claims, renews and releases. Closed by `aclose`.

    `closed_s` returns how long a member has been down (`mirror.peers.paths`), and `until_unreachable` raises
    `UnavailableError` when it accepts no connection. `late` gets the members whose answer is late, and those that may
    be asked next. `deadlines` limits the waits, and its `health` is told which coordinators are silent.
    """

    def __init__(
        self,
        members: Members,
        roster: Callable[[], Roster],
        closed_s: Callable[[str], float] = lambda _name: 0.0,
        late: Callable[[list[str]], None] = lambda _names: None,
        until_unreachable: Callable[[str], AbstractAsyncContextManager[None]] = lambda _name: nullcontext(),
        *,
        deadlines: Deadlines | None = None,
    ) -> None:
        self._members = members
        self.roster = roster
        self.closed_s = closed_s
        self._late = late
        self._until_unreachable = until_unreachable
        self._answers = Patience()
        self._deadlines = deadlines or Deadlines(Health())
        self._health = self._deadlines.health
        self._timing = self._health.timing
        self._waits: dict[str, set[asyncio.Timeout]] = {}  # for the answers of those that may turn out to be silent
        self._tasks: set[asyncio.Task[object]] = set()
        self._releasing: dict[tuple[Scope, str], asyncio.Task[object]] = {}
        self._done: dict[tuple[Scope, str], Release] = {}  # not told yet
        self._telling_done: asyncio.TimerHandle | None = None

    async def claim(self, claim: Claim, *, patient: bool = False) -> Verdict:
        """What the first coordinator that answers says; when none does, twice, this node goes its own way.

        A `patient` claim gives the first in rank `busy_answer_s`: a second copy of a large object costs more.
        """
        if (claim.scope, claim.object) in self._done:
            self._tell_done()
        if releasing := self._releasing.get((claim.scope, claim.object)):
            # Else the claim would come first, be granted as a lease that is held, and that be released.
            await asyncio.wait([releasing])
        clock = asyncio.get_running_loop().time
        began = clock() - claim.waited_s
        if patient and (verdict := await self._ask_patiently(claim)):
            return verdict
        for answer_s in (self._timing.answer_s, self._timing.busy_answer_s):
            ranked = self._coordinators(claim)
            # Whoever leads by the word of one that is silent has told the next in rank since then.
            told_s = min(self._silent_s(ranked[0]), GRACE_S)
            left = list(ranked)
            while left:
                # Anew each time: while one was waited for, it was found out whether the others answer.
                name = min(left, key=lambda name: self._silent_s(name) > 0)
                left.remove(name)
                late = self._deadlines.after(self._late_s, partial(self._look_ahead, name, ranked))
                try:
                    claim = replace(claim, second=name != ranked[0], waited_s=max(clock() - began, told_s))
                    if answer_s == self._timing.answer_s:
                        return await self._ask_first(name, claim)
                    return await self._ask(name, claim, answer_s)
                except (UnansweredError, ValueError) as error:
                    log.debug("coordinator %s of %s: %s", name, claim.object, error)
                finally:
                    late.cancel()
        return Lead(escape=True)

    async def look(self, member: str, look: Look) -> bool | None:
        """Whether a member that gives an object to this one is too slow; None when it does not say."""
        is_lagging = self._health.is_lagging(asyncio.get_running_loop().time())
        if is_lagging and look.rate:
            return False
        try:
            # One that still sends is alive, and its answer waits in the same queues as its bytes.
            seen = await self._ask(member, look, self._timing.busy_answer_s if look.rate else self._timing.answer_s)
        except (UnansweredError, ValueError):
            return None
        return seen.slow and not is_lagging if isinstance(seen, Seen) else None

    def hold(self, scope: Scope, object_name: str, offset: int) -> Lease:
        """A lease that was just granted, renewed from now on."""
        return Lease(self, scope, object_name, offset)

    def release(self, release: Release, *, renewed: bool = False) -> None:
        """Give a lease back; a claim that is made afterwards arrives afterwards.

        Of one that was never `renewed` only the coordinator knows that granted it: the first, unless that was silent.
        """
        if release.end is End.DONE and release.small is None and not renewed:
            self._done[release.scope, release.object] = release
            if self._telling_done is None:
                self._telling_done = asyncio.get_running_loop().call_later(DONE_LATE_S, self._tell_done)
        else:
            self._release(release, renewed=renewed)

    def _tell_done(self) -> None:
        assert self._telling_done is not None
        self._telling_done.cancel()
        done, self._done, self._telling_done = self._done, {}, None
        for release in done.values():
            self._release(release, renewed=False)

    def _release(self, release: Release, *, renewed: bool) -> None:
        key, ranked = (release.scope, release.object), self._coordinators(release)
        names = ranked if renewed or any(map(self._silent_s, ranked)) else ranked[:1]
        task = self._releasing[key] = self.spawn(
            self._tell_one(release, names[0]) if len(names) == 1 else self.tell(release, names)
        )
        task.add_done_callback(lambda done: self._releasing.get(key) is done and self._releasing.pop(key))

    async def tell(self, word: Renewal | Release, names: Sequence[str] = ()) -> str:
        """Tell these, or the coordinator in charge and all that would be next: who goes leaves others that know.

        Returns whom the first of them that answers has as the leader instead of this node, or "". If the others
        counted as well, two leaders could each give way to the other.
        """
        names = names or self._coordinators(word)
        # The next renewal waits for this one, so a dead coordinator must not hold it up until the lease expires.
        asking = (self._ask(name, word, self._timing.answer_s, RENEWED_S / 2) for name in names)
        verdicts = await asyncio.gather(*asking, return_exceptions=True)
        first = next((verdict for verdict in verdicts if not isinstance(verdict, BaseException)), None)
        return first.leader if isinstance(first, Follow) else ""

    async def _tell_one(self, release: Release, name: str) -> None:
        with suppress(UnansweredError, ValueError):
            await self._ask(name, release, self._timing.answer_s)

    def spawn(self, telling: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Run something for as long as it takes, at most until `aclose`."""
        task = asyncio.create_task(telling)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def aclose(self) -> None:
        """Stop renewing; leases that are held are over soon."""
        if self._telling_done is not None:
            self._telling_done.cancel()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _ask(
        self, name: str, question: Question | Look, answer_s: float, limit_s: float | None = None
    ) -> Verdict:
        """Wait `answer_s` and the allowance for this agent's lag, but never more than `limit_s`."""
        clock = asyncio.get_running_loop().time
        began = clock()
        try:
            async with self._deadlines.timeout(answer_s):
                limit_s = limit_s or answer_s + self._timing.allowance_s_max
                answer = await self._members.ask(name, write(question), limit_s)
        except TimeoutError:
            raise UnansweredError(f"{name} did not answer within {clock() - began:.1f} s") from None
        if name != self.roster().me.name:
            self._answers.note(clock() - began)
        return read_verdict(answer)

    async def _ask_patiently(self, claim: Claim) -> Verdict | None:
        """What the first coordinator says, also if it was late for other questions a moment ago."""
        ranked = self._coordinators(claim)
        name = ranked[0]
        if self.closed_s(name) or (left_s := self._timing.busy_answer_s - self._silent_s(name)) <= 0:
            return None
        late = self._deadlines.after(self._late_s, partial(self._look_ahead, name, ranked))
        try:
            async with self._until_unreachable(name):
                return await self._ask(name, claim, left_s)
        except UnavailableError:
            return None
        except (UnansweredError, ValueError):
            self._note_silent(name, (), left_s)
            return None
        finally:
            late.cancel()

    async def _ask_first(self, name: str, question: Question) -> Verdict:
        """Ask a member that may be silent; when it is, all who wait for it here go to the next at the same time.

        Not when it has answered another since: then it is only this answer that did not come.
        """
        waits = self._waits.setdefault(name, set())
        wait = asyncio.timeout(None)
        waits.add(wait)
        try:
            async with wait, self._until_unreachable(name):
                verdict = await self._ask(name, question, self._timing.answer_s)
            self._waits.pop(name, None)
            return verdict
        except TimeoutError:
            raise UnansweredError(f"{name} did not answer others") from None
        except UnavailableError as error:
            raise UnansweredError(f"{name} cannot be reached: {error}") from None
        except (UnansweredError, ValueError):
            waits.discard(wait)
            self._note_silent(
                name, self._waits.pop(name) if self._waits.get(name) is waits else (), self._timing.answer_s
            )
            raise
        finally:
            waits.discard(wait)
            if not waits and self._waits.get(name) is waits:
                del self._waits[name]

    def _note_silent(self, name: str, waits: Iterable[asyncio.Timeout], silent_s: float) -> None:
        now = asyncio.get_running_loop().time()
        if not self._health.silent_s(name, now):
            self.spawn(self._listen_for(name))
        self._health.unanswered(name, now - silent_s)
        for wait in waits:
            wait.reschedule(now)

    def _look_ahead(self, late: str, ranked: list[str]) -> None:
        """One is late: find out about the paths to all, and whether the others answer."""
        others = [name for name in ranked if name != self.roster().me.name]
        self._late([late, *(name for name in others if name != late)])
        for name in others:
            if not self._health.silent_s(name, asyncio.get_running_loop().time()) and name not in self._waits:
                self.spawn(self._sound(name))

    async def _sound(self, name: str) -> None:
        """Find out whether a member answers."""
        with suppress(UnansweredError, ValueError):
            await self._ask_first(name, Release(Scope.CLUSTER, "", End.LOST))

    async def _listen_for(self, name: str) -> None:
        """Ask one that is silent until it answers: no claim waits for that."""
        for _ in range(SILENT_TRIES_MAX):
            try:
                await self._ask(name, Release(Scope.CLUSTER, "", End.LOST), self._timing.busy_answer_s)
                break
            except (UnansweredError, ValueError):
                await asyncio.sleep(self._timing.reask_s - self._timing.busy_answer_s)
        self._health.answers_again(name)

    @property
    def _late_s(self) -> float:
        """After how long an answer is late. Then all coordinators are probed, so a pull waits for them only once."""
        timing = self._timing
        return min(max(timing.late_factor * self._answers.usual_s, timing.answer_s / 5), timing.answer_s / 2)

    def _silent_s(self, name: str) -> float:
        """For how long one has been silent, to this node's questions or as a peer; 0 for one that answers."""
        return max(self._health.silent_s(name, asyncio.get_running_loop().time()), self.closed_s(name))

    def _coordinators(self, question: Question) -> list[str]:
        roster, key = self.roster(), question.object.encode()
        return roster.in_zone(key) if question.scope is Scope.ZONE else roster.in_cluster(key)


class Lease:
    """The right to lead; `progress` tells how far the object has come, and is replaced by what knows more of that."""

    def __init__(self, claims: Claims, scope: Scope, object_name: str, offset: int) -> None:
        self.progress: Callable[[], int] = lambda: offset
        self.rival = ""
        """Who leads as well, by what a coordinator said last."""
        self._claims = claims
        self._scope = scope
        self._object = object_name
        self._renewed = False
        self._renewing = claims.spawn(self._renew())

    def end(self, end: End, small: Small | None = None, *, retry_s: float = 0.0, registry: bool = False) -> None:
        """Give it back, once: later calls do nothing. See `Release` for the arguments."""
        if not self._renewing.cancelling() and not self._renewing.done():
            self._renewing.cancel()
            release = Release(self._scope, self._object, end, retry_s, small, registry)
            self._claims.release(release, renewed=self._renewed)

    async def _renew(self) -> None:
        await asyncio.sleep(FIRST_S)
        self._renewed = True
        while True:
            self.rival = await self._claims.tell(Renewal(self._scope, self._object, self.progress()))
            await asyncio.sleep(RENEW_S)
