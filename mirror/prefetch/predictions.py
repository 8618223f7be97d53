"""Decides which announced updates this node follows, and finds out whether each guess was right.

A node follows an update if it uses the old image, within these limits for each repository:

- `HOURLY_MAX` images in an hour, and one successor for each old image: a newer guess replaces the one before.
- An image that was a miss is fetched once more at most, and only for a confirmed update: a canary was promoted.
- After `MISSES_MAX` misses in a row only confirmed updates are followed, until there is a hit.

Pure: time is an argument.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Final

from mirror.core.oci import parse_image_name
from mirror.p2p.cluster.image_updates import ANNOUNCED_S

if TYPE_CHECKING:
    from mirror.core.oci import Digest, Repository
    from mirror.p2p.cluster.image_updates import Update
    from mirror.p2p.cluster.keys import Use

HOURLY_MAX: Final = 4
MISSES_MAX: Final = 2
TRIES_MAX: Final = 2
EXPECTED_S: Final = 3600.0
"""A guess is a miss when nothing was heard of its rollout for so long."""
REMEMBERED_S: Final = 24 * 3600.0
"""How long an outcome counts."""
PULLING_S: Final = 600.0
"""For so long after a pull has begun, on this node or another one, it may still be running."""


class Outcome(Enum):
    """What became of a guess."""

    OPEN = "open"
    HIT = "hit"
    MISS = "miss"


@dataclass(slots=True, eq=False)
class Guess:
    """An image that this node expects to need instead of `old`."""

    repository: Repository
    digest: Digest
    old: Digest
    made_at: float
    heard_at: float
    outcome: Outcome = Outcome.OPEN

    @property
    def image(self) -> str:
        """Its name by digest."""
        return f"{self.repository}@{self.digest}"


class Guesses:
    """The guesses of one node. Each method returns those that it has made or ended."""

    def __init__(self) -> None:
        self._all: list[Guess] = []
        self._in_use: set[tuple[Repository, Digest]] = set()
        self._pulled_at: dict[Digest, float] = {}

    def heard(self, update: Update, now: float) -> list[Guess]:
        """Another node announces an update."""
        repository, digest = parse_image_name(update.new.image)[0], update.new.digest
        earlier = [each for each in self._all if each.repository == repository]
        same = [each for each in earlier if each.digest == digest]
        if same and same[-1].outcome is Outcome.OPEN:
            same[-1].heard_at = now
            return []
        if same and same[-1].heard_at > now - 2 * ANNOUNCED_S:  # it was just replaced, and is still announced
            return []
        if (repository, update.old) not in self._in_use or (repository, digest) in self._in_use:
            return []
        ended = [each.outcome for each in earlier if each.outcome is not Outcome.OPEN]
        doubtful = bool(same) or ended[-MISSES_MAX:] == [Outcome.MISS] * MISSES_MAX
        too_many = len(same) >= TRIES_MAX or sum(each.made_at > now - 3600 for each in earlier) >= HOURLY_MAX
        if too_many or (doubtful and not update.confirmed) or digest in self._pulled_at:
            return []
        replaced = self._end([each for each in earlier if each.old == update.old], Outcome.MISS)
        self._all.append(Guess(repository, digest, update.old, now, now))
        return [*replaced, self._all[-1]]

    def pulls(self, digest: Digest, now: float) -> list[Guess]:
        """The runtime of this node pulls an image."""
        self._pulled_at[digest] = now
        return self._end([each for each in self._all if each.digest == digest], Outcome.HIT)

    def used(self, uses: frozenset[Use]) -> list[Guess]:
        """These images are in use here now."""
        self._in_use = {(parse_image_name(each.image)[0], each.digest) for each in uses}
        return self._end([each for each in self._all if (each.repository, each.digest) in self._in_use], Outcome.HIT)

    def tick(self, now: float) -> list[Guess]:
        """Time has passed."""
        missed = self._end([each for each in self._all if each.heard_at <= now - EXPECTED_S], Outcome.MISS)
        self._all = [each for each in self._all if each.heard_at > now - REMEMBERED_S]
        self._pulled_at = {digest: at for digest, at in self._pulled_at.items() if at > now - PULLING_S}
        return missed

    def latest(self, image: str) -> Guess | None:
        """The last guess of an image, which is named by digest."""
        return next((each for each in reversed(self._all) if each.image == image), None)

    def may_be_arriving(self, repository: Repository, now: float) -> bool:
        """Whether another node may still be downloading what this one stages of a repository.

        A hit counts too: the job continues while the pod waits for a layer.
        """
        guesses = [each for each in self._all if each.repository == repository and each.outcome is not Outcome.MISS]
        return any(each.made_at > now - PULLING_S for each in guesses)

    @staticmethod
    def _end(guesses: list[Guess], outcome: Outcome) -> list[Guess]:
        ended = [each for each in guesses if each.outcome is Outcome.OPEN]
        for each in ended:
            each.outcome = outcome
        return ended
