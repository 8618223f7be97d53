"""Feeds a journal and its metrics with a client's requests, on a clock that the test moves."""

import time

from mirror.core.content.response_record import ResponseRecord
from mirror.core.content.source import Content, MemoryBody, Request
from mirror.core.observability.journal import Journal
from mirror.core.observability.metrics import Metrics
from mirror.core.observability.pulls import PullTracker
from mirror.core.oci import OCI_MANIFEST, OCTET_STREAM, Descriptor, Digest, Kind, Repository, Tag
from mirror.core.registry_state import RegistryState
from mirror.prefetch.jobs import JobQueue
from mirror.prefetch.pods import PodPulls
from mirror.upstream.health import RegistryHealth

REPOSITORY = Repository("registry.test", "app")
SIZE = 100


def digest(name):
    """The digest for a name. A tag resolves to that of its own name."""
    return name if isinstance(name, Digest) else Digest.of(name.encode())


class History:
    """Each request takes 0.1 s, and each object has `SIZE` bytes and comes from `source`, by default a peer."""

    def __init__(self, state):
        self.now, self.user_agent = time.monotonic(), ""
        self.source = "peer"
        self.unfinished = None
        """If this is a list, responses with content do not end. It gets the functions that end them."""
        self.metrics, self.health = Metrics(), RegistryHealth(lambda: self.now)
        self.metrics.tracker = PullTracker(lambda: self.now)
        self.metrics.watch_registries(self.health.states)
        self.journal = Journal(self.metrics.tracker)
        self.jobs = JobQueue(lambda: self.now)
        pods = PodPulls(lambda: self.now, self.jobs, is_here=lambda *_: None, named=lambda *_: None)
        self._observer = pods.listener(self.journal.listener("client", self.metrics.listener("client")))
        self.report(state)

    def report(self, state):
        self.health.report(REPOSITORY.registry, state, "it answered <b>503</b>" * (state is not RegistryState.UP))

    def start(self, tag, *blobs):
        self.tag(tag)
        self.manifest(tag, *blobs)

    def tag(self, name, status=200, authorization=None, image=None):
        request = Request(REPOSITORY, Kind.MANIFEST, Tag(name), authorization=authorization)
        if status == 200 and self.health.is_down(REPOSITORY.registry):
            self.metrics.served_in_outage(request)
        self._answer("HEAD", request, status, described=digest(image or name) if status == 200 else None)

    def manifest(self, name, *listed, media_type=OCI_MANIFEST, status=200):
        request = Request(REPOSITORY, Kind.MANIFEST, digest(name))
        request.trace.listed = [digest(each) for each in listed]
        self._answer("GET", request, status, media_type)

    def blob(self, name, status=200):
        self._answer("GET", Request(REPOSITORY, Kind.BLOB, digest(name)), status)

    def blob_part(self, name, part, sent):
        """Request the range `part` of a blob, and close the response after `sent` bytes."""
        self._answer("GET", Request(REPOSITORY, Kind.BLOB, digest(name)), 200, part=part, sent=sent)

    def pulls(self):
        return [pull.describe() for pull in self.journal.pulls.latest()]

    def outcomes(self):
        return [(each["image"].partition(":")[2], each["outcome"]) for each in reversed(self.pulls())]

    def counts(self):
        """The totals of pulls and bytes that are not 0."""
        return {name: value for name, value in self.metrics.totals()._asdict().items() if value and name != "errors"}

    def exported(self, total):
        families = {each.name: each for each in self.metrics.registry.collect()}
        return families[f"skvaller_run_{total}"].samples[0].value

    def _answer(self, method, request, status, media_type=OCTET_STREAM, described=None, part=range(SIZE), sent=SIZE):
        request.user_agent = self.user_agent
        answer = ResponseRecord(self.now, method, request=request, status=status, described=described, duration_s=0.1)
        self.now += 0.1
        if status != 200:
            answer.message = f"the registry answered {status}"
        elif method == "GET":
            descriptor = Descriptor(media_type, request.digest, SIZE)
            answer.content = Content(
                descriptor, part, MemoryBody(b""), self.source, "node-b" if self.source == "peer" else ""
            )
            answer.progress, answer.complete = lambda: sent, sent == len(part)
        self._observer.answered(answer)
        if answer.content and self.unfinished is not None:
            self.unfinished.append(lambda: self._observer.ended(answer))
        elif answer.content:
            self._observer.ended(answer)
