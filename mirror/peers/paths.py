"""The paths to peers: which of them work. It is found out once, and shared by all requests.

A peer that gossip says is alive may still be out of reach: its host lost power a moment ago, a firewall blocks its
port, or small packets arrive and large ones do not. A request sees only that its answer is late. Then the path is
checked: a sample that is larger than any packet is fetched, within the time that other answers take. If that fails, the
path is closed: all requests that wait for this peer end at once, and no new one is sent. The path is checked again in
the background, and open as soon as a sample arrives. When the answer to a question
of a few bytes is late, it is only found out whether the peer's machine can be reached (`knock`): the peer may be busy,
and this node's own link full.

A path may also break while an answer is on its way, or carry next to nothing. When nothing more comes its path is
checked, and when little came after a moment it is compared with another one (`mirror.peers.comparison`). If it is
closed, the answer breaks off, and goes on from elsewhere.

When several paths were closed and no peer answered since, the reason is probably not theirs. Then a path is checked
before the first request is sent on it.
"""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol

from mirror.errors import UnavailableError
from mirror.peers.comparison import SlowError, compare
from mirror.peers.connection import CONNECT_S, UnreachableError
from mirror.peers.hedging import Patience
from mirror.peers.sample import SAMPLE_BYTES

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence

LATE: Final = 4
"""An answer is late when it takes so many times as long as nine of ten others. Raising it makes dead ends cost more;
lowering it costs samples, and closes paths to peers that are only busy."""
LATE_S_MIN: Final = 0.2
LATE_S_MAX: Final = 1.0
CHECK: Final = 2
"""So many times as long the first check may take: a node that is busy for a moment is to pass it. Its kernel is not
busy, and has no longer than any answer to accept a connection."""
ROUND_TRIPS: Final = 12
ROUND_TRIPS_S_MAX: Final = 2.0
"""A check gets so many times longer as its connection took to open. Behind the queue of a full link a sample needs
several slow round trips; a peer that hangs, or loses large packets, connects at once."""
CHECK_S_MAX: Final = 5.0
"""How long a check may take in the background. Longer than `connection.CONNECT_S` and `SILENCE_S` together, so that it
is known which of the two failed."""
RECHECK_S_MIN: Final = 1.0
RECHECK_S_MAX: Final = 30.0
"""The pause between two checks of a closed path doubles from one to the other."""
ALIKE: Final = 3
"""So many paths that closed, with none that worked since, say something about the others."""
FORGET_S: Final = 60.0
"""How long it is remembered that an open path was checked: in a cluster whose nodes come and go, names are not used
again."""
KNOCK_BYTES: Final = 0
"""To connect is enough."""
RATE_BYTES: Final = 64 * 1024
"""The sample by which paths are compared. What limits a rate often lets some tens of kilobytes pass at once."""
LITTLE_S: Final = 0.25
"""When it is looked how much of an answer came. Less than `RATE_BYTES` is little: 256 kB/s."""
STALLED_S: Final = 1.0
"""How often it is looked whether more came."""
COMPARE_AGAIN_S: Final = 10.0
"""How long a path is not compared again that did as well as another: its readers are slow, or its peer is busy."""
NEEDED_S: Final = 60.0
"""How long a slow path gives what it is asked for, once a request had no other source."""

log = logging.getLogger("mirror.peers")


class Answer(Protocol):
    """The body of a peer's answer, on its way."""

    @property
    def came(self) -> int:
        """How many bytes are here."""
        ...

    @property
    def over(self) -> bool:
        """Whether nothing more is to come."""
        ...

    def cut(self) -> None:
        """Let it break off here."""
        ...


@dataclass(slots=True, eq=False)
class _Path:
    """`why` it is closed ("": it is open) and since when; `failures` counts the checks since one succeeded.

    `size` is that of the sample by which it is checked, or was. Of those in `doubted` little came.
    """

    why: str = ""
    slow: bool = False
    size: int = 0
    compared_at: float = float("-inf")
    needed_until: float = float("-inf")
    doubted: list[Answer] = field(default_factory=list)
    closed_at: float = 0.0
    failures: int = 0
    checked_at: float = float("-inf")
    check: asyncio.Task[None] | None = None
    watch: asyncio.Task[None] | None = None
    deadline: asyncio.Timeout | None = None


class Paths:
    """The paths to peers, by name.

    `fetch_sample` fetches so many bytes from one, to which it has to connect within some seconds. It raises
    `UnavailableError` when they do not arrive. `members` names all that a path can be compared with.
    """

    def __init__(
        self,
        fetch_sample: Callable[[str, int, float], Awaitable[None]],
        members: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self._fetch_sample = fetch_sample
        self._members = members
        self._paths: dict[str, _Path] = {}
        self._waits: dict[str, set[asyncio.Timeout]] = {}
        self._questions: dict[str, set[asyncio.Timeout]] = {}
        self._answers = Patience()
        self._closed_in_a_row = 0
        self._swept_at = float("-inf")

    async def aclose(self) -> None:
        """Stop checking."""
        tasks = [task for path in self._paths.values() for task in (path.watch, path.check) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    @property
    def late_s(self) -> float:
        """After how long an answer is late, judged by those that came."""
        return min(max(LATE * self._answers.usual_s, LATE_S_MIN), LATE_S_MAX)

    def closed(self) -> dict[str, str]:
        """The peers that cannot be reached, each with the reason."""
        return {name: path.why for name, path in self._paths.items() if path.why}

    def is_open(self, name: str) -> bool:
        """Whether a request may be sent to a peer now."""
        path = self._paths.get(name)
        if path is not None and path.why:
            return False
        if self._closed_in_a_row < ALIKE:
            return True
        self.look([name])
        return False

    def closed_s(self, name: str) -> float:
        """For how long a path has been closed; 0 for one that is open."""
        path = self._paths.get(name)
        return asyncio.get_running_loop().time() - path.closed_at if path is not None and path.why else 0.0

    def is_dead(self, name: str) -> bool:
        """Whether a path stayed closed: the first check may fail because a peer is busy for a moment."""
        path = self._paths.get(name)
        return path is not None and path.failures > 1

    def connected(self, name: str, took_s: float) -> None:
        """A new connection to a peer took so long."""
        path = self._paths.get(name)
        if path is None or path.deadline is None:
            return
        deadline, path.deadline = path.deadline, None
        if not deadline.expired() and (when := deadline.when()) is not None:
            deadline.reschedule(when + min(ROUND_TRIPS * took_s, ROUND_TRIPS_S_MAX))

    def knock(self, names: Iterable[str]) -> None:
        """Find out in the background whether these peers answer at all."""
        self.look(names, KNOCK_BYTES)

    def look(self, names: Iterable[str], size: int = SAMPLE_BYTES) -> None:
        """Check these paths with a sample in the background, but for those that are being checked or just were."""
        now = asyncio.get_running_loop().time()
        if now - self._swept_at > FORGET_S:
            self._swept_at = now
            lately = {
                name: path for name, path in self._paths.items() if path.watch or now - path.checked_at < FORGET_S
            }
            self._paths = lately
        for name in names:
            path = self._paths.setdefault(name, _Path())
            if path.watch is not None:
                path.size = max(path.size, size)
            elif size > path.size or now - path.checked_at >= RECHECK_S_MIN:
                path.size = size
                path.watch = asyncio.create_task(self._watch(name, path))

    @asynccontextmanager
    async def waiting(self, name: str, others: Callable[[], Sequence[str]]) -> AsyncGenerator[None, None]:
        """While a request waits for a peer's answer. Raises `UnavailableError` when the path is closed.

        When the answer is late, the paths to `others` that have the same are checked too: they may be needed next.
        """
        if (path := self._paths.get(name)) and path.why:
            raise UnavailableError(path.why)
        loop = asyncio.get_running_loop()
        began = loop.time()
        late = loop.call_later(self.late_s, lambda: self.look([name, *others()]))
        try:
            async with self._wait(self._waits, name):
                yield
        finally:
            late.cancel()
        self._answers.note(loop.time() - began)
        self._closed_in_a_row = 0

    @asynccontextmanager
    async def until_unreachable(self, name: str) -> AsyncGenerator[None, None]:
        """While something else waits for a peer, which may be busy.

        Raises `UnavailableError` when there turns out to be no connection to it.
        """
        async with self._wait(self._questions, name):
            yield

    @asynccontextmanager
    async def _wait(self, all_waits: dict[str, set[asyncio.Timeout]], name: str) -> AsyncGenerator[None, None]:
        waits = all_waits.setdefault(name, set())
        wait = asyncio.timeout(None)
        waits.add(wait)
        try:
            async with wait:
                yield
        except TimeoutError:
            raise UnavailableError(self._paths[name].why) from None
        finally:
            waits.discard(wait)
            if not waits and all_waits.get(name) is waits:
                del all_waits[name]

    def carries(self, name: str, answer: Answer) -> None:
        """A peer gives an object that it has whole. When its path does not work, the answer breaks off."""
        if answer.over:
            return
        loop = asyncio.get_running_loop()
        loop.call_later(STALLED_S, self._look_at, name, answer, answer.came, False)
        loop.call_later(LITTLE_S, self._look_at_rate, name, answer)

    def _look_at(self, name: str, answer: Answer, before: int, was_checked: bool) -> None:
        """Check the path once when no more came than `before`: the reader may have stopped."""
        if answer.over:
            return
        came = answer.came
        stalled = came == before
        if stalled and not was_checked:
            self._doubt(name, answer, SAMPLE_BYTES)
        asyncio.get_running_loop().call_later(STALLED_S, self._look_at, name, answer, came, stalled)

    def _look_at_rate(self, name: str, answer: Answer) -> None:
        now = asyncio.get_running_loop().time()
        path = self._paths.get(name) or _Path()
        if answer.over or answer.came >= RATE_BYTES or now < path.needed_until:
            return
        if path.why or path.watch or now - path.compared_at >= COMPARE_AGAIN_S:
            self._doubt(name, answer, RATE_BYTES)
            self._paths[name].compared_at = now

    def _doubt(self, name: str, answer: Answer, size: int) -> None:
        """Let an answer break off if its path is closed, or does not pass a check."""
        self.look([name], size)
        path = self._paths[name]
        if path.why:
            answer.cut()
        elif path.watch is not None:
            path.doubted.append(answer)

    async def reopen(self, names: Iterable[str]) -> bool:
        """Check these paths now, for a request that has no other source; whether one of them works.

        Next to nothing is better than nothing: slow ones are open for a while.
        """
        paths = {name: self._paths.setdefault(name, _Path()) for name in names}
        now = asyncio.get_running_loop().time()
        for name, path in paths.items():
            path.needed_until = now + NEEDED_S
            if path.slow:
                self._open(name, path)
        checks = [
            self._check(name, path, SAMPLE_BYTES, LATE_S_MAX)
            for name, path in paths.items()
            if path.why and (path.check is not None or now - path.checked_at >= RECHECK_S_MIN)
        ]
        if checks:
            await asyncio.wait(checks)
        return any(not path.why for path in paths.values())

    async def _watch(self, name: str, path: _Path) -> None:
        """Check a path until it works."""
        pause_s, passed = RECHECK_S_MIN, -1
        try:
            while passed < path.size:  # a larger sample may be wanted meanwhile
                passed = path.size
                within_s = None if passed == RATE_BYTES else CHECK * self.late_s
                await asyncio.wait([self._check(name, path, passed, within_s, self.late_s)])
                if path.why:
                    break
            waited_s = await self._second_chance(name, path) if path.why else 0.0
            while path.why:
                await asyncio.sleep(pause_s - waited_s)
                waited_s = 0.0
                await asyncio.wait([self._check(name, path, path.size, CHECK_S_MAX)])
                pause_s = min(2 * pause_s, RECHECK_S_MAX)
        finally:
            path.watch = None
            path.doubted.clear()

    async def _second_chance(self, name: str, path: _Path) -> float:
        """Check again at once, with more patience, if the first check ran out of time; returns how long that took.

        When a roll-out begins, links are full and nodes are busy. Each moment in which such a path stays closed may
        cost a copy from the registry.
        """
        clock = asyncio.get_running_loop().time
        began = clock()
        if not path.slow and began - path.checked_at > LATE_S_MIN / 2:
            await asyncio.wait([self._check(name, path, path.size, RECHECK_S_MIN)])
            path.failures = min(path.failures, 1)  # it is too early to call it dead
        return clock() - began

    def _check(
        self, name: str, path: _Path, size: int, within_s: float | None, connect_s: float = CONNECT_S
    ) -> asyncio.Task[None]:
        """The check of a path that is under way, or a new one: does a sample come, if a time is given?

        And does the largest come as fast as that of another peer?
        """

        async def check() -> None:
            path.checked_at = asyncio.get_running_loop().time()
            try:
                if within_s is not None:
                    async with asyncio.timeout(within_s) as path.deadline:
                        await self._fetch_sample(name, min(size, SAMPLE_BYTES), connect_s)
                    path.deadline = None
                if size == RATE_BYTES:
                    await compare(lambda peer: self._fetch_sample(peer, size, connect_s), name, self._another(name))
            except TimeoutError:
                if size == SAMPLE_BYTES:
                    path.size = RATE_BYTES  # large packets are lost, or it is slow
                self._close(name, path, f"it did not answer within {within_s:.1f} s")
            except SlowError as error:
                self._close(name, path, str(error), slow=True)
            except UnavailableError as error:
                self._close(name, path, str(error))
                if isinstance(error, UnreachableError):
                    _end(self._questions.pop(name, ()))
            else:
                self._open(name, path)
            finally:
                path.check = path.deadline = None

        if path.check is None:
            path.check = asyncio.create_task(check())
        return path.check

    def _open(self, name: str, path: _Path) -> None:
        if path.why:
            log.info("peer %s can be reached again", name)
        path.why, path.slow, path.failures, self._closed_in_a_row = "", False, 0, 0

    def _close(self, name: str, path: _Path, why: str, *, slow: bool = False) -> None:
        if slow and asyncio.get_running_loop().time() < path.needed_until:
            self._open(name, path)
            return
        if not path.why:
            if slow:
                log.warning("peer %s gives next to nothing, and is not asked until it does: %s", name, why)
            else:
                log.warning("peer %s cannot be reached, and is not asked until it can: %s", name, why)
                self._closed_in_a_row += 1
            path.closed_at = path.checked_at
        path.why, path.slow = why, slow
        path.failures += 1
        _end(self._waits.pop(name, ()))
        for answer in path.doubted:
            answer.cut()
        path.doubted.clear()

    def _another(self, name: str) -> str | None:
        """A peer with which to compare this one."""
        closed = self.closed()
        others = [other for other in self._members() if other != name and other not in closed]
        return random.Random().choice(others) if others else None  # noqa: S311 - any will do


def _end(waits: Iterable[asyncio.Timeout]) -> None:
    for wait in waits:
        wait.reschedule(asyncio.get_running_loop().time())
