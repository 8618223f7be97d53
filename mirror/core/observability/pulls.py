"""Groups the requests of this node's clients into image pulls, and decides how each pull ended.

A runtime tells a mirror neither which pull a request belongs to, nor whether the pull worked, so both are inferred. A
pull begins with the request for an image's name. A later request belongs to the latest pull whose manifests list the
object, or else to the latest pull of the repository. A pull is *open* until it has been quiet for `QUIET_S`.

From 2.1 on, containerd has one queue for the downloads of all images. So an incomplete pull is quiet only
while the runtime downloads nothing at all, or after `QUEUED_S_MAX`.

A *miss* is a request that the agent answered with an error, and has not served since. The runtime then asks the
registry itself, which is usually harmless. The pull counts as failed only in these cases:

- The registry is down. A refusal or a rate limit counts only when the pull closes, because the client may still come
  back with a token, or get past the limit.
- The client starts another pull, and again finds no source for the same object. So the registry did not serve it
  either. This covers pulls by digest and failures of a blob store, which do not change a registry's state.

A failure can therefore show as a fallback for a while. A failed pull by digest does so until its retry. While the
runtime downloads other images, a pull that failed at a rate limit or a refusal does so for up to `QUEUED_S_MAX`.

The results are only reported. They never decide how a request is answered.
"""

import math
import time
from collections import Counter, deque
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final

from cachetools import FIFOCache, LRUCache

from mirror.core.observability.registry_metrics import is_test_pull
from mirror.core.observability.repeats import OWN_CLIENT
from mirror.core.observability.text import short_reference
from mirror.core.oci import DOCKER_LIST, OCI_INDEX, Kind
from mirror.core.registry_state import RegistryState

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from mirror.core.content.response_record import ResponseRecord
    from mirror.core.observability.entry import Entry
    from mirror.core.registry_state import Status

QUIET_S: Final = 30.0
"""The time without a response after which a pull closes. The agent answers a request, and detects an outage, sooner."""
QUEUED_S_MAX: Final = 600.0
"""The time without a response after which a pull closes on a node whose runtime is always downloading."""
RETRY_S_MAX: Final = 360.0
"""The time within which another pull counts as a retry. It is a little more than the kubelet's longest backoff."""
TOGETHER_S: Final = 5.0
"""A pull that had been quiet for this long when another one began is not waiting for that one's download."""
REVIEW_INTERVAL_S: Final = 1.0
"""The minimum time between two reviews of the open pulls that are caused by requests."""
PULLS_MAX: Final = 256
"""The maximum number of open pulls, and of pulls that are kept for display."""
CANDIDATES_MAX: Final = 16
"""The number of a repository's latest pulls among which a request's pull is searched."""
OBJECTS_MAX: Final = 8192
"""The maximum number of digests that are remembered from manifests. They take about 1.5 MB."""
IMAGE_OBJECTS_MAX: Final = 256
"""The maximum number of objects that are tracked for one manifest or one pull."""

INDEXES: Final = {OCI_INDEX, DOCKER_LIST}
_REFUSALS: Final = frozenset({401, 403})
_OUTAGES: Final = frozenset({RegistryState.DOWN, RegistryState.RATE_LIMITED})
_DOCTORS_REPOSITORY: Final = "docker.io/library/skvaller-doctor-"


class PullOutcome(StrEnum):
    """How a pull has gone so far, by its name in JSON."""

    SERVED = "served"
    FALLBACK = "fallback"
    """The agent left a request to the registry, and has no sign that the runtime failed there."""
    FAILED = "failed"


class PullProgress(StrEnum):
    """How far the downloads of a pull have come, by its name in JSON."""

    LOOKUP = "lookup"
    """The client has downloaded nothing through the agent."""
    RUNNING = "running"
    ABORTED = "aborted"
    """A download ended early, and the client has not fetched the rest from the agent."""
    FINISHED = "finished"
    """All downloads so far are complete. A runtime does not say whether it will request more."""


@dataclass(slots=True, eq=False)
class PullRecord:
    """One attempt of a client to pull an image. All times are monotonic.

    - `name` is the tag or digest with which it began, and `digest` is what that resolved to. Either may be "".
    - `is_last_known` means that the tag got its last known image because of an outage.
    - `is_prefetch` means that the client is the agent's own. It counts neither as failed nor as served in an outage.
    - `running` is the number of responses in progress, and `received` has the objects that were sent in full.
    - `unsent` has the bytes that remain of each object that was sent in parts. `interrupted` has those of the objects
      for which a response ended early, which is also normal: a client with parallel ranges closes the first one.
    - `manifests` has the image manifests that were sent, and `manifests_saved` counts those from the cluster.
    - `misses` has the misses by tag or digest. `bypassed` is one for a manifest that the runtime then got itself.
    - `counted` is what the pull has added to the counters of `PullTracker`.
    """

    id: int
    repository: str
    name: str
    began_at: float
    answered_at: float
    ended_at: float
    digest: str = ""
    is_open: bool = True
    is_listed: bool = False
    is_last_known: bool = False
    is_prefetch: bool = False
    running: int = 0
    received: set[str] = field(default_factory=set)
    unsent: dict[str, float] = field(default_factory=dict)
    interrupted: set[str] = field(default_factory=set)
    manifests: set[str] = field(default_factory=set)
    manifests_saved: int = 0
    bytes: Counter[str] = field(default_factory=Counter)
    misses: dict[str, Entry] = field(default_factory=dict)
    bypassed: Entry | None = None
    failure: Entry | None = None
    counted: tuple[int, int, int, int] = (0, 0, 0, 0)
    unix_offset_s: float = field(default_factory=lambda: time.time() - time.monotonic())

    def describe(self) -> dict[str, Any]:
        """Return the pull as JSON. `at` is in Unix time, and `bytes` has the bytes from each source."""
        miss = self.failure or next(iter(self.misses.values()), self.bypassed)
        image = self.repository
        if self.name:
            image += f"@{self.name}" if ":" in self.name else f":{self.name}"
        if self.failure:
            outcome = PullOutcome.FAILED
        elif miss:
            outcome = PullOutcome.FALLBACK
        else:
            outcome = PullOutcome.SERVED
        return {
            "id": self.id,
            "image": image,
            "at": self.began_at + self.unix_offset_s,
            "duration_s": self.ended_at - self.began_at,
            "bytes": dict(self.bytes),
            "last_known": self.is_last_known,
            "prefetch": self.is_prefetch,
            "outcome": outcome,
            "progress": self._progress(),
            "reason": _reason(miss) if miss else "",
        }

    def _progress(self) -> PullProgress:
        if self.running:
            return PullProgress.RUNNING
        if any(self.unsent[each] > 0 for each in self.interrupted):
            return PullProgress.ABORTED
        return PullProgress.FINISHED if self.bytes else PullProgress.LOOKUP


class PullTracker:
    """The recent pulls, and counters of their outcomes. Call `review` before you read a counter.

    - `outage_pulls` counts the pulls that got a last known image, and everything else that they requested.
    - `failed_pulls` counts the pulls that failed.
    - `unsaved_pulls` and `unsaved_bytes` count the image manifests and the bytes from the cluster that are no savings:
      their pull has failed, or is still running during an outage.

    The owner sets `states`, which returns the registries' states, and `on_failure`, which gets a failed pull's miss.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.states: Callable[[], Mapping[str, Status]] = lambda: {}
        self.on_failure: Callable[[Entry], None] = lambda _: None
        self.outage_pulls = self.failed_pulls = self.unsaved_pulls = self.unsaved_bytes = 0
        self._clock = clock
        self._reviewed_at = clock()
        self._downloaded_at = -math.inf  # when the runtime's last download ended
        self._last_id = 0
        self._open: dict[int, PullRecord] = {}
        self._by_repository: dict[str, list[PullRecord]] = {}
        self._listed: deque[PullRecord] = deque(maxlen=PULLS_MAX)
        self._running: dict[ResponseRecord, PullRecord] = {}
        self._missed_by: FIFOCache[tuple[str, str, bool], PullRecord] = FIFOCache(PULLS_MAX)
        self._children: LRUCache[str, frozenset[str]] = LRUCache(OBJECTS_MAX, len)
        """The objects that each manifest lists. A retry needs them, because it does not download the manifest again."""

    def latest(self) -> list[PullRecord]:
        """Return the recent pulls, newest first. A lookup of a name at a working registry is not among them."""
        self.review()
        return sorted(self._listed, key=lambda pull: -pull.id)

    def has_failed_within(self, seconds: float) -> bool:
        """Whether a pull other than a prefetch has failed in the last `seconds`."""
        self.review()
        since = self._clock() - seconds
        return any(pull.failure and not pull.is_prefetch and pull.ended_at > since for pull in self._listed)

    def begin(self, answer: ResponseRecord) -> None:
        """Record that a response with content has started."""
        if pull := self._assign(answer):
            pull.running += 1
            self._running[answer] = pull
            self._count(pull)

    def end(self, answer: ResponseRecord, entry: Entry) -> None:
        """Record the end of any response, and write the ID of its pull into `entry`."""
        pull = self._assign(answer) if answer.content is None else self._running.pop(answer, None)
        if pull is None:
            return
        entry.pull = pull.id
        pull.ended_at = self._clock()
        if (content := answer.content) is not None:
            pull.running -= 1
            if not pull.is_prefetch:
                self._downloaded_at = pull.ended_at
            pull.bytes[entry.source] += entry.bytes
            if entry.complete and not content.partial and len(pull.received) < IMAGE_OBJECTS_MAX:
                pull.received.add(entry.digest)
                pull.interrupted.discard(entry.digest)
            elif entry.digest in pull.unsent or len(pull.unsent) < IMAGE_OBJECTS_MAX:
                pull.unsent[entry.digest] = pull.unsent.get(entry.digest, entry.size or math.inf) - entry.bytes
                if not entry.complete:
                    pull.interrupted.add(entry.digest)
            if entry.complete and entry.kind == Kind.MANIFEST.value and content.descriptor.media_type not in INDEXES:
                pull.manifests.add(entry.digest)
                if entry.source != "upstream":
                    pull.manifests_saved += 1
        elif entry.status >= 400 and len(pull.misses) < IMAGE_OBJECTS_MAX:
            self._miss(pull, entry)
        self._count(pull)

    def review(self) -> None:
        """Judge the open pulls again, because an outage is often detected after a miss. Close the quiet ones."""
        now = self._reviewed_at = self._clock()
        for pull in list(self._open.values()):
            if not pull.running and now - pull.ended_at > QUIET_S and not self._may_be_queued(pull, now):
                self._close(pull)
            else:
                self._judge(pull)

    def _may_be_queued(self, pull: PullRecord, now: float) -> bool:
        if pull.is_prefetch or pull.failure or now - pull.ended_at > QUEUED_S_MAX or self._is_over(pull):
            return False
        return now - self._downloaded_at <= QUIET_S or not all(each.is_prefetch for each in self._running.values())

    def _assign(self, answer: ResponseRecord) -> PullRecord | None:
        """Return the pull of a response that starts now, or None if it is not part of a pull."""
        request = answer.request
        now = self._clock()
        assert request is not None
        repository = str(request.repository)
        reference = str(request.reference)
        is_blob = request.kind is Kind.BLOB
        is_tag = ":" not in reference
        if (
            (is_blob and answer.method == "HEAD")
            or reference.startswith("sha256-")  # the tag of an image's signatures, which a pull can do without
            or is_test_pull(request.repository.registry)
            or repository.startswith(_DOCTORS_REPOSITORY)
        ):
            return None
        if now - self._reviewed_at > REVIEW_INTERVAL_S:
            self.review()
        is_prefetch = request.user_agent == OWN_CLIENT
        latest = self._by_repository.get(repository, [])
        latest = [each for each in reversed(latest[-CANDIDATES_MAX:]) if each.is_prefetch == is_prefetch]
        pulls = [each for each in latest if each.answered_at <= answer.began_at or not each.name]
        if is_tag or answer.method == "HEAD":
            pull = next((each for each in pulls if each.name == reference and _continues(each, answer)), None)
        elif pull := self._find(pulls, reference, is_blob=is_blob):
            _forget_overcome_misses(pull, is_blob=is_blob)
        pull = pull or self._start(repository, "" if is_blob else reference, answer.began_at)
        pull.is_prefetch = is_prefetch
        if request.trace.is_last_known and not is_prefetch:
            pull.is_last_known = True
        if digest := answer.content.descriptor.digest if answer.content else answer.described:
            if pull.misses.pop(reference, None) and not pull.misses:
                pull.failure = None
            if not is_blob:
                pull.digest = pull.digest or str(digest)
            if 0 < len(request.trace.listed) <= IMAGE_OBJECTS_MAX:
                self._children[str(digest)] = frozenset(map(str, request.trace.listed))
        return pull

    def _find(self, pulls: list[PullRecord], digest: str, *, is_blob: bool) -> PullRecord | None:
        """Return the pull to which a download belongs. `pulls` are the candidates, newest first."""
        if needing := next((pull for pull in pulls if self._needs(pull, digest)), None):
            return needing
        for pull in pulls:  # Docker and ctr download several manifests of an index
            if digest in self._children.get(pull.digest, ()) and digest not in pull.received:
                return pull
        # The manifest that lists the object has not passed through the agent, or it came from the store unread.
        pulls = [pull for pull in pulls if (is_blob or not pull.manifests) and (pull.digest or not pull.failure)]
        return max(pulls, key=lambda pull: bool(pull.digest), default=None)

    def _needs(self, pull: PullRecord, digest: str) -> bool:
        """Whether an object is known to be a part of a pull's image, and the pull has not received it."""
        if digest in pull.received:
            return False
        parents = pull.manifests or (pull.digest, *self._children.get(pull.digest, ()))
        return digest in {pull.name, pull.digest} or any(digest in self._children.get(each, ()) for each in parents)

    def _is_over(self, pull: PullRecord) -> bool:
        """Whether a pull has all blobs of its image, or has closed. A runtime skips the layers that it already has."""
        lists = [self._children.get(each) for each in pull.manifests]
        return not pull.is_open or (bool(lists) and all(blobs and blobs <= pull.received for blobs in lists))

    def _start(self, repository: str, name: str, began_at: float) -> PullRecord:
        if len(self._open) >= PULLS_MAX:
            self._close(next(iter(self._open.values())))
        self._last_id += 1
        pull = self._open[self._last_id] = PullRecord(
            self._last_id, repository, name, began_at, self._clock(), self._clock()
        )
        self._by_repository.setdefault(repository, []).append(pull)
        return pull

    def _close(self, pull: PullRecord) -> None:
        pull.is_open = False
        self._judge(pull)
        self._count(pull)
        pull.received.clear()
        del self._open[pull.id]
        self._by_repository[pull.repository].remove(pull)
        if not self._by_repository[pull.repository]:
            del self._by_repository[pull.repository]

    def _miss(self, pull: PullRecord, miss: Entry) -> None:
        pull.misses[miss.reference] = miss
        status = self._status(pull)
        if miss.status == 503 and not miss.tag and not (status and status.state is RegistryState.CUT_OFF):
            earlier = self._missed_by.get(key := (pull.repository, miss.reference, pull.is_prefetch), pull)
            self._missed_by[key] = pull
            if miss.reference in earlier.misses and 0 < pull.began_at - earlier.ended_at < RETRY_S_MAX:
                self._fail(earlier, earlier.misses[miss.reference])
                self._fail(pull, miss)
        self._judge(pull)
        if pull.failure and miss.method == "GET" and not pull.is_prefetch:
            # containerd lets only one pull at a time download an object. Other pulls that need it wait unseen.
            for other in self._by_repository.get(pull.repository, ()):
                is_waiting = other.is_last_known and pull.began_at - other.ended_at < TOGETHER_S
                if is_waiting and self._needs(other, miss.reference):
                    other.misses.setdefault(miss.reference, miss)
                    self._fail(other, miss)

    def _judge(self, pull: PullRecord) -> None:
        """Mark a pull as failed if it has a miss during an outage."""
        if pull.failure or not pull.misses:
            return
        status = self._status(pull)
        state = status.state if status and self._clock() - status.lasted_s <= pull.ended_at + QUIET_S else None
        for miss in pull.misses.values():
            is_certain = pull.is_last_known or (state is RegistryState.DOWN and miss.status not in _REFUSALS)
            if is_certain or (not pull.is_open and state in _OUTAGES):
                self._fail(pull, miss)

    def _status(self, pull: PullRecord) -> Status | None:
        return self.states().get(pull.repository.partition("/")[0])

    def _fail(self, pull: PullRecord, miss: Entry) -> None:
        if pull.failure is None:
            status = self._status(pull)
            # The request's own error may be only a challenge or a backoff, which does not name the cause.
            if status and status.state in _OUTAGES and miss.status != 404:
                state = status.state.value.replace("_", " ")
                miss = replace(miss, message=f"the registry is {state} ({status.reason})")
            pull.failure = miss
            self.on_failure(miss)
            self._count(pull)

    def _count(self, pull: PullRecord) -> None:
        """Bring the counters and the list up to date after a pull has changed."""
        has_failed = pull.failure is not None
        if pull.is_listed and not (has_failed or pull.is_last_known or any(pull.counted)):
            return  # an ordinary pull changes no counter
        is_unsaved = has_failed or (pull.is_last_known and not self._is_over(pull))
        counts = (
            int(pull.is_last_known and not is_unsaved),
            int(has_failed and not pull.is_prefetch),
            pull.manifests_saved if is_unsaved else 0,
            pull.bytes.total() - pull.bytes["upstream"] if is_unsaved else 0,
        )
        self.outage_pulls += counts[0] - pull.counted[0]
        self.failed_pulls += counts[1] - pull.counted[1]
        self.unsaved_pulls += counts[2] - pull.counted[2]
        self.unsaved_bytes += counts[3] - pull.counted[3]
        pull.counted = counts
        if not pull.is_listed and (has_failed or pull.is_last_known or pull.running or _has_fallen_back(pull)):
            pull.is_listed = True
            self._listed.append(pull)


def _continues(pull: PullRecord, answer: ResponseRecord) -> bool:
    """Whether another request for a pull's name is part of that pull: it brings a login, or is the GET after a HEAD."""
    assert answer.request is not None
    if miss := pull.misses.get(pull.name):
        is_login = miss.status == 401 and answer.request.authorization is not None
        return is_login or (miss.method, answer.method) == ("HEAD", "GET")
    return answer.method == "GET" and not (pull.bytes or pull.running)


def _forget_overcome_misses(pull: PullRecord, *, is_blob: bool) -> None:
    """Record that a client has resolved the tag if it downloads anything, and has the manifest if that is a blob."""
    for reference, miss in list(pull.misses.items()):
        if not pull.failure and (miss.tag or (is_blob and miss.kind == Kind.MANIFEST.value)):
            del pull.misses[reference]
            pull.bypassed = pull.bypassed if miss.tag else miss


def _has_fallen_back(pull: PullRecord) -> bool:
    """Whether a pull has a miss other than the registry's usual answers to a name, which are 401 and 404."""
    return any(miss.status >= 500 or reference != pull.name for reference, miss in pull.misses.items())


def _reason(miss: Entry) -> str:
    what = "tag" if miss.tag else miss.kind.removesuffix("s")
    return f"the mirror had no source for {what} {short_reference(miss.reference)}: {miss.message}"
