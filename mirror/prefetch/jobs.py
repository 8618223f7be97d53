"""The images that somebody wants on this node, and how it stands with each.

A wish comes from a command, the configuration, or what the cluster itself does (`Source`). Several wishes for one image
are one entry. What was refused is tried again after `RETRIES_S`, unless only a command wanted it: its user is told.

Pure: time is an argument of `Wishes` as a clock, and the worker is woken by a call.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from typing import TYPE_CHECKING, Final

from mirror.core.options import IMAGES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.oci import Digest

WISHES_MAX: Final = 64
"""How many images wait at the same time, without the configured ones."""
CONFIGURED_MAX: Final = IMAGES_MAX
ENDED_MAX: Final = 64
"""How many ended ones are remembered, without the configured ones."""
RETRIES_S: Final = (600.0, 3600.0, 6 * 3600.0)
"""Pauses after the first, the second and each further failure."""


class Source(Enum):
    """Who wants an image. The first are served first."""

    COMMAND = "command"
    ROLLOUT = "rollout"
    JOIN = "join"
    CONFIGURED = "configured"
    COPIES = "copies"


_ORDER: Final = tuple(Source)
WITH_CREDENTIALS: Final = frozenset({Source.COMMAND, Source.CONFIGURED})
"""The others pull only public images, and stage the rest."""


class State(Enum):
    """How it stands with an image."""

    WAITING = "waiting"
    PULLING = "pulling"
    PRESENT = "present"
    """It was there already."""
    DONE = "done"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Wish:
    """An image, as `mirror.core.oci.image_name` writes it, and who wants it.

    `digest` is what other nodes run under its tag. It is staged if the image cannot be pulled.
    """

    image: str
    source: Source
    digest: Digest | None = None


@dataclass(frozen=True, slots=True)
class Status:
    """How it stands with one image; times are those of the clock."""

    image: str
    sources: frozenset[Source]
    state: State = State.WAITING
    wanted_at: float = 0.0
    since: float = 0.0
    """When it got into this state."""
    reason: str = ""
    """Why it failed, or why it waits."""
    bytes_done: int = 0
    bytes_total: int = 0
    """0 while it is not known."""
    seconds: float = 0.0
    """How long the pull took, once it is done."""
    failures: int = 0
    again_at: float | None = None
    """When it is tried again, after a failure or while the runtime is away."""
    digest: Digest | None = None
    turns: int = 0
    """How often it was too slow, and let other images go first."""

    @property
    def ended(self) -> bool:
        """Whether nothing is being done for it, nor about to be."""
        return self.state not in {State.WAITING, State.PULLING}

    @property
    def with_credentials(self) -> bool:
        """Whether a private image may be fetched for it."""
        return not self.sources.isdisjoint(WITH_CREDENTIALS)


class Wishes:
    """The wishes of this node. `clock` tells seconds, of whatever start; `woken` is called when there is work."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._all: dict[str, Status] = {}
        self.woken: Callable[[], None] = lambda: None

    def add(self, wish: Wish) -> bool:
        """Take a wish; False when there is no room for it.

        One for an image that is waiting or being pulled joins it. A command starts what ended anew. Others do so too,
        unless it failed: that has its pauses.
        """
        old = self._all.get(wish.image)
        if not (old and wish.source in old.sources and not old.ended) and not self._has_room(wish.source):
            return False
        before = old.sources - ({Source.COMMAND} if old.ended else set()) if old else frozenset()
        sources = before | {wish.source}
        keeps = old and (not old.ended or (old.state is State.FAILED and wish.source is not Source.COMMAND))
        if old and keeps:
            again_at = old.again_at
            if old.state is State.FAILED and again_at is None:
                again_at = old.since + RETRIES_S[0]
            self._all[wish.image] = replace(old, sources=sources, again_at=again_at, digest=wish.digest or old.digest)
        else:
            self._all.pop(wish.image, None)  # to the end of the queue
            now = self._clock()
            self._all[wish.image] = Status(wish.image, sources, wanted_at=now, since=now, digest=wish.digest)
        self._forget()
        self.woken()
        return True

    def withdraw(self, wish: Wish) -> None:
        """This source wants the image no more. A pull that runs goes on until it is interrupted."""
        old = self._all.get(wish.image)
        if old is None or wish.source not in old.sources:
            return
        sources = old.sources - {wish.source}
        if sources or old.state is State.PULLING:
            self._all[wish.image] = replace(old, sources=sources)
        else:
            del self._all[wish.image]

    def all(self) -> list[Status]:
        """Every image that is wanted, or was lately, in the order of the wishes."""
        return list(self._all.values())

    def get(self, image: str) -> Status | None:
        """How it stands with an image; None if nobody wanted it lately."""
        return self._all.get(image)

    def open(self) -> int:
        """How many wait or are being pulled."""
        return sum(not each.ended for each in self._all.values())

    def failed(self, source: Source) -> list[Status]:
        """What this source wants and cannot have, for now."""
        return [each for each in self._all.values() if source in each.sources and each.state is State.FAILED]

    def is_settled(self, source: Source) -> bool:
        """Whether nothing of what this source wants waits or is being pulled."""
        return all(each.ended for each in self._all.values() if source in each.sources)

    def next(self) -> Status | None:
        """What to do now: a command's before others, then the oldest. Slow images come last."""
        now = self._clock()
        due = [each for each in self._all.values() if _is_due(each, now)]
        return min(due, key=_rank, default=None)

    def next_in_s(self) -> float | None:
        """In how many seconds a failed one is to be tried again; None without any."""
        times = [each.again_at for each in self._all.values() if each.again_at is not None]
        return max(0.0, min(times) - self._clock()) if times else None

    # What the worker tells.

    def waits(self, image: str, reason: str, again_s: float | None = None) -> None:
        """It is interrupted, or cannot begin yet. With `again_s`, other images are served for so many seconds."""
        if (old := self._all.get(image)) and not old.sources:
            del self._all[image]
        self._change(image, State.WAITING, reason=reason, again_at=again_s and self._clock() + again_s)

    def yields(self, image: str) -> None:
        """It is slow, and goes behind the images that have had fewer turns."""
        if old := self._all.get(image):
            self._change(image, State.WAITING, turns=old.turns + 1)
            self.waits(image, "it is slow, so other images go first")

    def pulls(self, image: str) -> None:
        """It is being pulled."""
        self._change(image, State.PULLING)

    def progress(self, image: str, bytes_done: int, bytes_total: int) -> None:
        """So much of it has come."""
        if image in self._all:
            self._all[image] = replace(self._all[image], bytes_done=bytes_done, bytes_total=bytes_total)

    def ends(self, image: str, *, seconds: float | None = None) -> None:
        """It is on this node: it was before, or has come in so many seconds."""
        state = State.PRESENT if seconds is None else State.DONE
        self._change(image, state, seconds=seconds or 0.0, failures=0)

    def fails(self, image: str, reason: str, again_s: float | None = None) -> None:
        """It cannot be had, for now; it is tried again in so many seconds, or after the usual pause."""
        if (old := self._all.get(image)) is None:
            return
        failures = old.failures + 1
        again_at = None
        if old.sources - {Source.COMMAND}:
            again_at = self._clock() + (again_s or RETRIES_S[min(failures, len(RETRIES_S)) - 1])
        self._change(image, State.FAILED, reason=reason, failures=failures, again_at=again_at)

    def _change(self, image: str, state: State, **changes: float | str | None) -> None:
        if old := self._all.get(image):
            changes = {"reason": "", "again_at": None, **changes}
            self._all[image] = replace(old, state=state, since=self._clock(), **changes)  # type: ignore[arg-type]
            self._forget()

    def _has_room(self, source: Source) -> bool:
        if source is Source.CONFIGURED:
            return sum(source in each.sources for each in self._all.values()) < CONFIGURED_MAX
        others = [each for each in self._all.values() if each.sources != {Source.CONFIGURED}]
        return sum(not each.ended for each in others) < WISHES_MAX

    def _forget(self) -> None:
        """Forget the oldest that ended; what is configured stays for as long as it is."""
        ended = [each for each in self._all.values() if each.ended and Source.CONFIGURED not in each.sources]
        for each in sorted(ended, key=lambda each: each.since)[: max(0, len(ended) - ENDED_MAX)]:
            del self._all[each.image]


def _is_due(each: Status, now: float) -> bool:
    return each.state is State.WAITING if each.again_at is None else each.again_at <= now


def _rank(each: Status) -> tuple[int, int, float]:
    return each.turns, min(map(_ORDER.index, each.sources), default=len(_ORDER)), each.wanted_at
