"""The queue of prefetch jobs: the images that this node should fetch, and the state of each.

A job is requested by a command, by the settings, or by activity in the cluster. In this module, such a requester is a
*source* (`Source`), which has nothing to do with the sources of content. Several requests for one image share one job.
A failed job is retried after `RETRIES_S`. A job that only a command requested is not retried, because the user sees the
failure.

A job either pulls its image or *stages* it. Staging puts the content on the node without the image's name, so a pod
still has to pull it with its own credentials.

This module does no I/O: the clock is passed in, and a callback wakes the worker.
"""

from dataclasses import dataclass, replace
from enum import Enum
from typing import TYPE_CHECKING, Final

from mirror.core.options import IMAGES_MAX
from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.stores.spare_copies import Need

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.core.oci import Digest

    IsCured = Callable[[str, Obstacle], bool]
    """Returns whether an image that has met an obstacle is worth another attempt now."""

JOBS_MAX: Final = 64
"""The maximum number of unfinished jobs, not counting configured images."""
CONFIGURED_MAX: Final = IMAGES_MAX
"""The maximum number of jobs for the images that the settings list."""
ENDED_MAX: Final = 64
"""The maximum number of finished jobs that are remembered, not counting configured images."""
RETRIES_S: Final = (600.0, 3600.0, 6 * 3600.0)
"""Pauses after the first, the second and each further failure."""


class Source(Enum):
    """What requested a job, from the highest priority to the lowest."""

    COMMAND = "command"
    RESTORE = "restore"
    """The command `prefetch --restore`, which needs only the image's blobs."""
    ROLLOUT = "rollout"
    """A rollout of the image has begun on other nodes."""
    JOIN = "join"
    """This node is new, and most similar nodes use the image."""
    CONFIGURED = "configured"
    """The settings list the image."""
    COPIES = "copies"
    """The image is in use or listed, and too few nodes have it."""


_ORDER: Final = tuple(Source)
COMMANDS: Final = frozenset({Source.COMMAND, Source.RESTORE})
WITH_CREDENTIALS: Final = COMMANDS | {Source.CONFIGURED}
"""The sources whose jobs may use credentials. Other jobs can pull only a public image, and otherwise stage it."""


class CopyLogins(Enum):
    """The logins with which a job for a spare copy may fetch an image that this node does not have."""

    NONE = "none"
    NODE = "node"
    """Those that open the image to no client, because anyone who can create a workload may have named it."""
    OPERATOR = "operator"
    """All logins, because the settings list the image."""


class JobState(Enum):
    """The state of a prefetch job."""

    WAITING = "waiting"
    PULLING = "pulling"
    PRESENT = "present"
    """The image was already on the node."""
    DONE = "done"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class JobRequest:
    """A request to prefetch an image. `image` is normalized by `mirror.core.oci.image_name`.

    `digest` is the digest that other nodes run under this tag, if known. If the tag cannot be pulled without
    credentials, the image with that digest is staged instead.
    """

    image: str
    source: Source
    digest: Digest | None = None
    copy_logins: CopyLogins = CopyLogins.NONE
    need: Need = Need.RUNNING


@dataclass(frozen=True, slots=True)
class Status:
    """The current state of the job for one image. Times come from the queue's clock."""

    image: str
    sources: frozenset[Source]
    state: JobState = JobState.WAITING
    wanted_at: float = 0.0
    """When the job was added to the queue."""
    since: float = 0.0
    """When the job entered this state."""
    reason: str = ""
    """Why the job failed, why it is waiting, or why the node cannot serve the image although the job succeeded."""
    bytes_done: int = 0
    bytes_total: int = 0
    """The size of the image, or 0 until the size is known."""
    seconds: float = 0.0
    """How long the pull took, once it is done."""
    failures: int = 0
    """How often the job has failed in a row."""
    again_at: float | None = None
    """When the job is retried, after a failure or a temporary obstacle such as a runtime that is down."""
    digest: Digest | None = None
    """The digest that other nodes run under this tag, if known (see `JobRequest`)."""
    turns: int = 0
    """How often the job was moved back in the queue for being too slow."""
    copy_logins: CopyLogins = CopyLogins.NONE
    """From the latest request of `Source.COPIES`."""
    need: Need = Need.NONE
    """How much the spare copy is needed, from the same request."""
    obstacle: Obstacle = Obstacle.FAILED
    """The cause of the last failure."""

    @property
    def ended(self) -> bool:
        """Whether the job is neither waiting nor running."""
        return self.state not in {JobState.WAITING, JobState.PULLING}

    @property
    def with_credentials(self) -> bool:
        """Whether the job may use credentials to fetch a private image."""
        return not self.sources.isdisjoint(WITH_CREDENTIALS)

    @property
    def needs_layers(self) -> bool:
        """Whether this node should be able to serve the image to other nodes afterwards, and not only to run it."""
        return not self.sources.isdisjoint({*COMMANDS, Source.COPIES})


class JobQueue:
    """The prefetch jobs of this node. `clock` returns monotonic seconds. `woken` is called when a job is added."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._all: dict[str, Status] = {}
        self.woken: Callable[[], None] = lambda: None

    def is_making_copy(self) -> bool:
        """Whether the prefetcher works only for spare copies or restores. Without a job, it looks up a listed image."""
        unfinished = [each for each in self._all.values() if not each.ended]
        running = [each for each in unfinished if each.state is JobState.PULLING]
        return all(each.sources <= {Source.COPIES, Source.RESTORE} for each in running or unfinished)

    def add(self, wish: JobRequest) -> bool:
        """Add a request. Returns False if the queue is full.

        If the image already has a job, the result depends on that job's state:

        - A job that is waiting or pulling gains the request's source.
        - A job that has succeeded starts again.
        - A job that has failed starts again for a command. For other sources it waits for its retry time.
        """
        old = self._all.get(wish.image)
        # A source that repeats its request for an unfinished job adds nothing, so no limit applies.
        if not (old and wish.source in old.sources and not old.ended) and not self._has_capacity(wish):
            return False
        # A command's request ends with its job. The requests of other sources last until they are withdrawn.
        earlier_sources = old.sources if old else frozenset()
        if old and old.ended:
            earlier_sources -= COMMANDS
        sources = earlier_sources | {wish.source}
        joins_old = old and (not old.ended or (old.state is JobState.FAILED and wish.source not in COMMANDS))
        if old and joins_old:
            again_at = old.again_at
            # Only a command had requested the failed job, so it has no retry time yet.
            if old.state is JobState.FAILED and again_at is None:
                again_at = old.since + RETRIES_S[0]
            self._all[wish.image] = replace(old, sources=sources, again_at=again_at, digest=wish.digest or old.digest)
        else:
            self._all.pop(wish.image, None)  # to the end of the queue
            now = self._clock()
            self._all[wish.image] = Status(wish.image, sources, wanted_at=now, since=now, digest=wish.digest)
        if wish.source is Source.COPIES:
            self._all[wish.image] = replace(self._all[wish.image], copy_logins=wish.copy_logins, need=wish.need)
        self._forget()
        self.woken()
        return True

    def withdraw(self, wish: JobRequest) -> None:
        """Withdraw one source's request. This does not stop a running pull."""
        old = self._all.get(wish.image)
        if old is None or wish.source not in old.sources:
            return
        sources = old.sources - {wish.source}
        if sources or old.state is JobState.PULLING:
            self._all[wish.image] = replace(old, sources=sources)
        else:
            del self._all[wish.image]

    def retry(self, is_cured: IsCured) -> None:
        """Start these failed jobs again. A command's job is forgotten, so that no later request inherits its pause."""
        for each in self.all():
            if each.state is JobState.FAILED and is_cured(each.image, each.obstacle):
                self._all[each.image] = replace(each, sources=each.sources - COMMANDS, failures=0)
                self.waits(each.image, "")
        self.woken()

    def all(self) -> list[Status]:
        """Return all current and recent jobs, in the order in which they were added."""
        return list(self._all.values())

    def get(self, image: str) -> Status | None:
        """Return the status of an image's job, or None if it has no current or recent job."""
        return self._all.get(image)

    def open(self) -> int:
        """Return the number of jobs that are waiting or running."""
        return sum(not each.ended for each in self._all.values())

    def failed(self, source: Source) -> list[Status]:
        """Return the jobs of this source that are in the failed state."""
        return [each for each in self._all.values() if source in each.sources and each.state is JobState.FAILED]

    def is_settled(self, source: Source) -> bool:
        """Whether all jobs of this source have ended."""
        return all(each.ended for each in self._all.values() if source in each.sources)

    def next(self) -> Status | None:
        """Return the job to run now, or None.

        Jobs that were moved back for being slow come last. Among the others, the source's priority decides, then the
        need for a spare copy, and then the age.
        """
        now = self._clock()
        due = [each for each in self._all.values() if _is_due(each, now)]
        return min(due, key=_rank, default=None)

    def next_in_s(self) -> float | None:
        """Return the seconds until the next retry, or None if none is scheduled."""
        times = [each.again_at for each in self._all.values() if each.again_at is not None]
        return max(0.0, min(times) - self._clock()) if times else None

    # The worker reports a job's progress through the following methods.

    def waits(self, image: str, reason: str, again_s: float | None = None) -> None:
        """Record that a job was interrupted or cannot start yet. A job that was withdrawn meanwhile is removed.

        If `again_s` is given, the job is skipped for that long.
        """
        if (old := self._all.get(image)) and not old.sources:
            del self._all[image]
        self._change(image, JobState.WAITING, reason=reason, again_at=again_s and self._clock() + again_s)

    def yields(self, image: str) -> None:
        """Move a slow job behind the jobs that have been moved back less often."""
        if old := self._all.get(image):
            self._change(image, JobState.WAITING, turns=old.turns + 1)
            self.waits(image, "it is slow, so other images go first")

    def pulls(self, image: str) -> None:
        """Record that the pull has started."""
        self._change(image, JobState.PULLING)

    def progress(self, image: str, bytes_done: int, bytes_total: int) -> None:
        """Record how many bytes of the image have arrived."""
        if image in self._all:
            self._all[image] = replace(self._all[image], bytes_done=bytes_done, bytes_total=bytes_total)

    def ends(
        self, image: str, *, seconds: float | None = None, reason: str = "", obstacle: Obstacle = Obstacle.FAILED
    ) -> None:
        """Record success. `seconds` is the duration of the pull, or None if the image was already present.

        With a `reason`, pods can start, but `obstacle` keeps this node from serving the layers.
        """
        state = JobState.PRESENT if seconds is None else JobState.DONE
        self._change(image, state, seconds=seconds or 0.0, failures=0, reason=reason, obstacle=obstacle)

    def fails(
        self, image: str, reason: str, again_s: float | None = None, *, obstacle: Obstacle = Obstacle.FAILED
    ) -> None:
        """Record a failure.

        The job is retried after `again_s`, by default after the pause in `RETRIES_S`. A job that only a command
        requested is not retried.
        """
        if (old := self._all.get(image)) is None:
            return
        failures = old.failures + 1
        again_at = None
        if old.sources - COMMANDS:
            again_at = self._clock() + (again_s or RETRIES_S[min(failures, len(RETRIES_S)) - 1])
        self._change(image, JobState.FAILED, reason=reason, failures=failures, again_at=again_at, obstacle=obstacle)

    def _change(self, image: str, state: JobState, **changes: float | str | Obstacle | None) -> None:
        if old := self._all.get(image):
            changes = {"reason": "", "again_at": None, **changes}
            self._all[image] = replace(old, state=state, since=self._clock(), **changes)  # type: ignore[arg-type]
            self._forget()

    def _has_capacity(self, wish: JobRequest) -> bool:
        if wish.source is Source.CONFIGURED:
            configured = {each.image for each in self._all.values() if Source.CONFIGURED in each.sources}
            return wish.image in configured or len(configured) < CONFIGURED_MAX
        others = [each for each in self._all.values() if each.sources != {Source.CONFIGURED}]
        return sum(not each.ended for each in others) < JOBS_MAX

    def _forget(self) -> None:
        """Forget the oldest finished jobs beyond `ENDED_MAX`. Jobs for configured images are kept."""
        ended = [each for each in self._all.values() if each.ended and Source.CONFIGURED not in each.sources]
        for each in sorted(ended, key=lambda each: each.since)[: max(0, len(ended) - ENDED_MAX)]:
            del self._all[each.image]


def _is_due(each: Status, now: float) -> bool:
    """Whether a job may run now. If it has a retry time, that decides. Otherwise it may run if it is waiting."""
    return each.state is JobState.WAITING if each.again_at is None else each.again_at <= now


def _rank(each: Status) -> tuple[int, int, int, float]:
    return each.turns, min(map(_ORDER.index, each.sources), default=len(_ORDER)), -each.need, each.wanted_at
