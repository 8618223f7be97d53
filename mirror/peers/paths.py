"""Probes of the network paths to peers. `mirror.peers.health` keeps the results, and all requests share them.

A peer that gossip reports as alive can still be unreachable: its host lost power a moment ago, a firewall blocks its
port, or small packets arrive and large ones do not. A request only sees that its response is late. That starts a probe:

| trigger | probe |
|---|---|
| a coordinator's answer is late | connect (`knock`); the peer may be busy, and this node's link full |
| a response is late, or a download stalls | download a sample that is larger than any packet |
| a download trickles | download a larger sample from the peer and from another peer, and compare the times |

If the probe fails, the peer is down and its path is *closed*. All requests that wait for it end at once, its downloads
resume from other sources, and no new request is sent. It is probed again in the background until it passes.
"""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol

from mirror.errors import UnavailableError
from mirror.peers.connection import CONNECT_S, UnreachableError
from mirror.peers.deadlines import Deadlines
from mirror.peers.health import NEVER, Health
from mirror.peers.hedging import Patience
from mirror.peers.sample import SAMPLE_BYTES

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence

    from mirror.peers.deadlines import Deadline

KNOCK_BYTES: Final = 0
"""The size of a probe that only connects."""
RATE_BYTES: Final = 64 * 1024
"""The sample by which peers are compared. A rate limiter often lets some tens of kilobytes pass at once."""

log = logging.getLogger("mirror.peers")


class Answer(Protocol):
    """The body of a peer's response, while it is downloaded."""

    @property
    def came(self) -> int:
        """How many bytes have arrived."""
        ...

    @property
    def over(self) -> bool:
        """Whether the download has ended."""
        ...

    def cut(self) -> None:
        """End the download here."""
        ...


@dataclass(slots=True, eq=False)
class _Path:
    """The probing of one peer: the sample's `size`, the running `probe`, and the `watch` that repeats it.

    The downloads in `doubted` have stalled or trickle, and are cut if the probe fails.
    """

    size: int = 0
    compared_at: float = NEVER
    probed_at: float = NEVER
    doubted: list[Answer] = field(default_factory=list)
    probe: asyncio.Task[None] | None = None
    watch: asyncio.Task[None] | None = None
    deadline: Deadline | None = None


class _TrickleError(UnavailableError):
    """A sample took far longer than another peer's."""


class Paths:
    """The paths to peers, by name.

    `fetch_sample(name, size, connect_s)` downloads a sample, and raises `UnavailableError` if that fails. `members`
    names the peers that one can be compared with.
    """

    def __init__(
        self,
        fetch_sample: Callable[[str, int, float], Awaitable[None]],
        members: Callable[[], Iterable[str]] = tuple,
        health: Health | None = None,
    ) -> None:
        self.health = health or Health()
        self.deadlines = Deadlines(self.health)
        self._timing = self.health.timing
        self._fetch_sample = fetch_sample
        self._members = members
        self._paths: dict[str, _Path] = {}
        self._waits: dict[str, set[asyncio.Timeout]] = {}
        self._questions: dict[str, set[asyncio.Timeout]] = {}
        self._answers = Patience()
        self._swept_at = NEVER

    async def aclose(self) -> None:
        """Stop probing."""
        tasks = [task for path in self._paths.values() for task in (path.watch, path.probe) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    @property
    def late_s(self) -> float:
        """After how long a response is late, judged by the recent ones."""
        timing = self._timing
        return min(max(timing.late_factor * self._answers.usual_s, timing.late_s_min), timing.late_s_max)

    def closed(self) -> dict[str, str]:
        """The peers that are down, each with the reason."""
        return self.health.down()

    def is_open(self, name: str) -> bool:
        """Whether a request may be sent to a peer now. After several dead ends, the peer has to pass a probe first."""
        if self.health.reason(name):
            return False
        if self.health.distrusts_all:
            self.look([name])
        return not self.health.distrusts_all

    def closed_s(self, name: str) -> float:
        """How long a peer has been down; 0 if it is not."""
        return self.health.down_s(name, _now())

    def is_dead(self, name: str) -> bool:
        """Whether a peer failed more than one probe."""
        return self.health.stays_down(name)

    def connected(self, name: str, took_s: float) -> None:
        """A new connection to a peer took so long. A running probe gets more time behind slow round trips."""
        path = self._paths.get(name)
        if path is not None and path.deadline is not None:
            deadline, path.deadline = path.deadline, None
            deadline.change(deadline.seconds + min(self._timing.round_trips * took_s, self._timing.round_trips_s_max))

    def knock(self, names: Iterable[str]) -> None:
        """Check in the background whether these peers accept connections."""
        self.look(names, KNOCK_BYTES)

    def look(self, names: Iterable[str], size: int = SAMPLE_BYTES) -> None:
        """Probe these peers in the background, except those that are being probed or just were."""
        now, forget_s = _now(), self._timing.forget_s
        if now - self._swept_at > forget_s:
            self._swept_at = now
            self._paths = {
                name: path for name, path in self._paths.items() if path.watch or now - path.probed_at < forget_s
            }
        for name in names:
            path = self._paths.setdefault(name, _Path())
            if path.watch is not None:
                path.size = max(path.size, size)
            elif size > path.size or now - path.probed_at >= self._timing.reprobe_s_min:
                path.size = size
                path.watch = asyncio.create_task(self._watch(name, path))

    @asynccontextmanager
    async def waiting(self, name: str, others: Callable[[], Sequence[str]]) -> AsyncGenerator[None, None]:
        """Wraps the wait for a peer's response. Raises `UnavailableError` when the peer is or goes down.

        If the response is late, the `others` that hold the same blob are probed too: they may be needed next.
        """
        if reason := self.health.reason(name):
            raise UnavailableError(reason)
        began = _now()
        late = self.deadlines.after(self.late_s, lambda: self.look([name, *others()]))
        try:
            async with self._wait(self._waits, name):
                yield
        finally:
            late.cancel()
        self._answers.note(_now() - began)
        self.health.responded()

    @asynccontextmanager
    async def until_unreachable(self, name: str) -> AsyncGenerator[None, None]:
        """Wraps the wait for a coordinator. Raises `UnavailableError` only if it accepts no connection."""
        async with self._wait(self._questions, name):
            yield

    def carries(self, name: str, answer: Answer) -> None:
        """Watch a download from a complete holder, and cut it if the holder goes down."""
        if answer.over:
            return
        loop = asyncio.get_running_loop()
        loop.call_later(self._timing.stall_s, self._check_progress, name, answer, answer.came, False)
        loop.call_later(self._timing.trickle_s, self._check_rate, name, answer)

    async def reopen(self, names: Iterable[str]) -> bool:
        """Probe these peers now, for a request that has no other source. Returns whether one of them can be asked."""
        paths, now = {name: self._paths.setdefault(name, _Path()) for name in names}, _now()
        for name in paths:
            self.health.needed(name, now)
        probes = [
            self._probe(name, path, SAMPLE_BYTES, self._timing.late_s_max)
            for name, path in paths.items()
            if self.health.reason(name) and (path.probe or now - path.probed_at >= self._timing.reprobe_s_min)
        ]
        if probes:
            await asyncio.wait(probes)
        return any(not self.health.reason(name) for name in paths)

    @asynccontextmanager
    async def _wait(self, all_waits: dict[str, set[asyncio.Timeout]], name: str) -> AsyncGenerator[None, None]:
        waits = all_waits.setdefault(name, set())
        wait = asyncio.timeout(None)
        waits.add(wait)
        try:
            async with wait:
                yield
        except TimeoutError:
            if not wait.expired():
                raise
            raise UnavailableError(self.health.reason(name)) from None
        finally:
            waits.discard(wait)
            if not waits and all_waits.get(name) is waits:
                del all_waits[name]

    def _check_progress(self, name: str, answer: Answer, before: int, was_probed: bool) -> None:
        """Probe only once for each stall: the reader may have stopped."""
        if answer.over:
            return
        came = answer.came
        stalled = came == before
        if stalled and not was_probed:
            self._doubt(name, answer, SAMPLE_BYTES)
        asyncio.get_running_loop().call_later(self._timing.stall_s, self._check_progress, name, answer, came, stalled)

    def _check_rate(self, name: str, answer: Answer) -> None:
        now, path = _now(), self._paths.get(name) or _Path()
        if answer.over or answer.came >= RATE_BYTES or self.health.is_needed(name, now):
            return
        if self.health.reason(name) or path.watch or now - path.compared_at >= self._timing.recompare_s:
            self._doubt(name, answer, RATE_BYTES)
            self._paths[name].compared_at = now

    def _doubt(self, name: str, answer: Answer, size: int) -> None:
        """Cut a download if its peer is down, or fails a probe."""
        self.look([name], size)
        path = self._paths[name]
        if self.health.reason(name):
            answer.cut()
        elif path.watch is not None:
            path.doubted.append(answer)

    async def _watch(self, name: str, path: _Path) -> None:
        """Probe a peer until it passes."""
        timing, health = self._timing, self.health
        pause_s, passed = timing.reprobe_s_min, -1
        try:
            while passed < path.size:  # a larger sample may be requested meanwhile
                passed = path.size
                within_s = None if passed == RATE_BYTES else timing.probe_factor * self.late_s
                await asyncio.wait([self._probe(name, path, passed, within_s, self.late_s)])
                if health.reason(name):
                    break
            failed_at = _now()
            # After a timeout, try again at once with more time. When a rollout starts, links are full and nodes are
            # busy, and each moment in which such a peer is down can cost a copy from the registry.
            if health.reason(name) and not health.trickles(name) and failed_at - path.probed_at > timing.late_s_min / 2:
                await asyncio.wait([self._probe(name, path, path.size, timing.reprobe_s_min, counts=False)])
            while health.reason(name):
                await asyncio.sleep(failed_at + pause_s - _now())
                await asyncio.wait([self._probe(name, path, path.size, timing.probe_s_max)])
                failed_at, pause_s = _now(), min(2 * pause_s, timing.reprobe_s_max)
        finally:
            path.watch = None
            path.doubted.clear()

    def _probe(
        self,
        name: str,
        path: _Path,
        size: int,
        within_s: float | None,
        connect_s: float = CONNECT_S,
        *,
        counts: bool = True,
    ) -> asyncio.Task[None]:
        """The running probe of a peer, or a new one: a sample `within_s`, then for `RATE_BYTES` a comparison."""

        async def probe() -> None:
            began = path.probed_at = _now()
            was_down = bool(self.health.reason(name))
            try:
                if within_s is not None:
                    async with self.deadlines.timeout(within_s) as path.deadline:
                        await self._fetch_sample(name, min(size, SAMPLE_BYTES), connect_s)
                    path.deadline = None
                if size == RATE_BYTES:
                    await self._compare(name, connect_s)
            except TimeoutError:
                if size == SAMPLE_BYTES:
                    path.size = RATE_BYTES  # large packets are lost, or it is slow
                self.health.probe_failed(name, f"it did not answer within {_now() - began:.1f} s", began, counts=counts)
            except _TrickleError as error:
                self.health.probe_trickled(name, str(error), began, _now())
            except UnavailableError as error:
                self.health.probe_failed(name, str(error), began, counts=counts)
                if isinstance(error, UnreachableError):
                    _end(self._questions.pop(name, ()))
            else:
                self.health.probe_passed(name)
            finally:
                path.probe = path.deadline = None
            self._apply(name, path, was_down=was_down)

        if path.probe is None:
            path.probe = asyncio.create_task(probe())
        return path.probe

    def _apply(self, name: str, path: _Path, *, was_down: bool) -> None:
        """Log a changed verdict, and end whatever waits for a peer that is down."""
        reason = self.health.reason(name)
        if not reason:
            if was_down:
                log.info("peer %s can be reached again", name)
            return
        if not was_down and self.health.trickles(name):
            log.warning("peer %s sends next to nothing, and is not asked until it recovers: %s", name, reason)
        elif not was_down:
            log.warning("peer %s cannot be reached, and is not asked until it can: %s", name, reason)
        _end(self._waits.pop(name, ()))
        for answer in path.doubted:
            answer.cut()
        path.doubted.clear()

    async def _compare(self, name: str, connect_s: float) -> None:
        """Download the larger sample in a time that another peer's sample sets. Raises `_TrickleError`."""
        others = [other for other in self._members() if other != name and not self.health.reason(other)]
        other = random.Random().choice(others) if others else None  # noqa: S311 - any will do
        began = _now()

        async def set_limit(deadline: Deadline, other: str) -> None:
            with suppress(UnavailableError):
                await self._fetch_sample(other, RATE_BYTES, connect_s)
                deadline.change(self.health.sample_s(_now() - began))

        setting = None
        try:
            async with self.deadlines.timeout(self._timing.sample_s_max) as deadline:
                if other is not None:
                    setting = asyncio.create_task(set_limit(deadline, other))
                await self._fetch_sample(name, RATE_BYTES, connect_s)
        except TimeoutError:
            little = f"it sent too little in {_now() - began:.1f} s"
            raise _TrickleError(little if other is None else f"{little}, and {other} enough") from None
        finally:
            if setting is not None:
                setting.cancel()


def _now() -> float:
    return asyncio.get_running_loop().time()


def _end(waits: Iterable[asyncio.Timeout]) -> None:
    for wait in waits:
        wait.reschedule(_now())
