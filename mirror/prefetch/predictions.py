"""Predicts which of the announced updates this node will need, and tracks whether each prediction was right.

An *update* is another node's announcement that containers are moving from an old image to a new one. It is *confirmed*
once a node has replaced the old image. Before that, a node has only begun to pull the new one.

If this node uses the old image, it makes a *prediction* that it will need the new one, and the caller prefetches that
image. A prediction is a *hit* if this node then pulls or uses the new image. It is a *miss* if it expires or is
replaced first. These limits apply to each repository, so that wrong predictions waste little:

- There are at most `HOURLY_MAX` predictions per hour.
- Each old image has at most one open prediction. A newer one replaces it.
- An image that was predicted before is predicted at most once more, and only for a confirmed update. For example, a
  canary's image expires as a miss, and is later rolled out to all pods.
- After `MISSES_MAX` misses in a row, only confirmed updates lead to predictions, until there is a hit.

This module does no I/O: time is an argument.
"""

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
"""The maximum number of predictions per hour for one repository."""
MISSES_MAX: Final = 2
"""The number of consecutive misses in a repository after which its unconfirmed updates are ignored."""
TRIES_MAX: Final = 2
"""The maximum number of predictions for the same image."""
EXPECTED_S: Final = 3600.0
"""How long a prediction stays open after its update was last announced. Then it becomes a miss."""
REMEMBERED_S: Final = 24 * 3600.0
"""How long a prediction is remembered after its update was last announced. The limits above count only remembered
predictions.
"""
PULLING_S: Final = 600.0
"""How long a pull, on this node or another one, is assumed to be running after it began."""


class PredictionOutcome(Enum):
    """The outcome of a prediction."""

    OPEN = "open"
    HIT = "hit"
    MISS = "miss"


@dataclass(slots=True, eq=False)
class Prediction:
    """A prediction that this node will need the image `digest` in place of the image `old`.

    `heard_at` is when the update was last announced.
    """

    repository: Repository
    digest: Digest
    old: Digest
    made_at: float
    heard_at: float
    outcome: PredictionOutcome = PredictionOutcome.OPEN

    @property
    def image(self) -> str:
        """The image's name, by digest."""
        return f"{self.repository}@{self.digest}"


class Predictions:
    """The predictions of one node.

    `heard`, `pulls`, `used` and `tick` return the predictions that they created or ended.
    """

    def __init__(self) -> None:
        self._all: list[Prediction] = []
        self._in_use: set[tuple[Repository, Digest]] = set()
        self._pulled_at: dict[Digest, float] = {}

    def heard(self, update: Update, now: float) -> list[Prediction]:
        """Handle an update that another node announces."""
        repository = parse_image_name(update.new.image)[0]
        digest = update.new.digest
        in_repository = [each for each in self._all if each.repository == repository]
        same_image = [each for each in in_repository if each.digest == digest]
        if same_image and same_image[-1].outcome is PredictionOutcome.OPEN:
            same_image[-1].heard_at = now
            return []
        # The image's prediction has just ended, for example because it was replaced. This is probably still the same
        # announcement, and must not start a second prediction.
        if same_image and same_image[-1].heard_at > now - 2 * ANNOUNCED_S:
            return []
        if (repository, update.old) not in self._in_use or (repository, digest) in self._in_use:
            return []
        ended = [each.outcome for each in in_repository if each.outcome is not PredictionOutcome.OPEN]
        needs_confirmation = bool(same_image) or ended[-MISSES_MAX:] == [PredictionOutcome.MISS] * MISSES_MAX
        too_many = (
            len(same_image) >= TRIES_MAX or sum(each.made_at > now - 3600 for each in in_repository) >= HOURLY_MAX
        )
        if too_many or (needs_confirmation and not update.confirmed) or digest in self._pulled_at:
            return []
        replaced = self._end([each for each in in_repository if each.old == update.old], PredictionOutcome.MISS)
        self._all.append(Prediction(repository, digest, update.old, now, now))
        return [*replaced, self._all[-1]]

    def pulls(self, digest: Digest, now: float) -> list[Prediction]:
        """Record that this node's runtime is pulling an image, which makes its prediction a hit."""
        self._pulled_at[digest] = now
        return self._end([each for each in self._all if each.digest == digest], PredictionOutcome.HIT)

    def used(self, uses: frozenset[Use]) -> list[Prediction]:
        """Record the images that are in use here now, which makes their predictions hits."""
        self._in_use = {(parse_image_name(each.image)[0], each.digest) for each in uses}
        return self._end(
            [each for each in self._all if (each.repository, each.digest) in self._in_use], PredictionOutcome.HIT
        )

    def tick(self, now: float) -> list[Prediction]:
        """End overdue predictions as misses, and forget old ones."""
        missed = self._end([each for each in self._all if each.heard_at <= now - EXPECTED_S], PredictionOutcome.MISS)
        self._all = [each for each in self._all if each.heard_at > now - REMEMBERED_S]
        self._pulled_at = {digest: at for digest, at in self._pulled_at.items() if at > now - PULLING_S}
        return missed

    def latest(self, image: str) -> Prediction | None:
        """Return the latest prediction for an image that is named by digest."""
        return next((each for each in reversed(self._all) if each.image == image), None)

    def may_be_arriving(self, repository: Repository, now: float) -> bool:
        """Whether this repository has a prediction from the last `PULLING_S` that is not a miss.

        If so, the node that announced the update may still be downloading the image, and it is worth waiting for that
        node. Hits count too, because their prefetch job continues while the pod waits for a layer.
        """
        predictions = [
            each for each in self._all if each.repository == repository and each.outcome is not PredictionOutcome.MISS
        ]
        return any(each.made_at > now - PULLING_S for each in predictions)

    @staticmethod
    def _end(predictions: list[Prediction], outcome: PredictionOutcome) -> list[Prediction]:
        ended = [each for each in predictions if each.outcome is PredictionOutcome.OPEN]
        for each in ended:
            each.outcome = outcome
        return ended
