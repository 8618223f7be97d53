"""Tells whether the runtime is pulling an image for a pod, so that prefetching gives way.

It listens at the client face. A pull shows by a HEAD for an image that is not here, or else by its requests for
content: a HEAD for one that is here is that of a pod that wants to know whether its tag has moved. Prefetching gives
way as soon as the name is asked for (`Lookups`): the registry's answer takes long on a link that is full.

The agent's own client says who it is. When the worker has the runtime pull, its requests are told apart: they are for
the repository that it said before, and ask for the image's name once: by HEAD, and then by GET if it is a digest. When
that name is asked for again, a pod wants the same image.

If a pod asks for the image that is being unpacked, the response waits for the current layer
(`mirror.prefetch.job_control`): the pod's pull would have to start that layer again.

It sees nothing of a runtime that does not pull through the mirror.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from mirror.core.observability.repeats import OWN_CLIENT as OWN_CLIENT  # noqa: PLC0414 (a released name)
from mirror.core.oci import Kind
from mirror.p2p.transfers.early import RUNTIMES
from mirror.prefetch.job_control import JobControl

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from mirror.core.content.source import Content, Request, Source
    from mirror.core.content.trace import Observer, ResponseRecord, Step
    from mirror.core.oci import Descriptor, Digest, Reference, Repository

QUIET_S: Final = 10.0
"""So long after the last sign of a pull prefetching goes on. Less interrupts it more often during one."""
RESUME_S: Final = 1.0
"""The same for a job that loses nothing when it is interrupted. It uses the gaps between the pulls of a busy node."""
HOLD_S_MAX: Final = 20.0
"""How long a pod's request may take if it is held. It is less than `mirror.pull.oci_api.endpoints.ANSWER_S_MAX`."""


class PodPulls:
    """Watches the client face. `clock` tells seconds, of whatever start.

    `is_here` tells whether this node has an image; None when it is not known what its name means.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        quiet_s: float = QUIET_S,
        is_here: Callable[[Repository, Reference], bool | None] = lambda _repository, _reference: True,
    ) -> None:
        self._clock = clock
        self._is_here = is_here
        self._quiet_s = quiet_s
        self._last_at = float("-inf")
        self._running: set[ResponseRecord] = set()
        self._lookups = 0
        self._fetched: tuple[Repository, Reference] | None = None
        self._own: tuple[Repository, Reference] | None = None
        self._own_named: set[str] = set()
        self._named_at: dict[tuple[Repository, Reference], float] = {}
        self._control = JobControl()
        self._ended = asyncio.Event()
        self.came = asyncio.Event()
        """A pull for a pod was seen since `begin`."""
        self.named: Callable[[Repository, Reference, Digest, str | None], None] = lambda *_: None
        """Called when the runtime has resolved a name for a pod, with the digest and the request's Authorization."""

    def face(self, then: Observer) -> FacePulls:
        """The observer of one face; it passes on what it hears."""
        return FacePulls(self, then)

    def begin(self, repository: Repository, reference: Reference, control: JobControl | None = None) -> None:
        """From now on, until `end`, the worker fetches this image."""
        self._fetched = (repository, reference)
        self._control, self._ended = control or JobControl(), asyncio.Event()
        self.came.clear()

    def runtime_pulls(self) -> None:
        """From now on, until `end`, it has the runtime do that, whose requests for the image are the worker's own."""
        self._own, self._own_named = self._fetched, set()

    def end(self) -> None:
        """All requests are for pods again, and the pods that waited for the job continue."""
        if self._fetched and self._control.awaited.is_set():
            self._named_at[self._fetched] = self._clock()
        self._fetched = self._own = None
        self._ended.set()

    def quiet_in_s(self, *, resumable: bool = False) -> float:
        """In how many seconds prefetching may go on, if no pod pulls until then; 0 means now."""
        quiet_s = min(RESUME_S, self._quiet_s) if resumable else self._quiet_s
        if self._running or self._lookups:
            return quiet_s
        return max(0.0, self._last_at + quiet_s - self._clock())

    def taken_over_s(self, repository: Repository, reference: Reference) -> float:
        """For how many seconds an image is left to a pod that asked for it; 0 if none did.

        A pull that finds its layers in containerd shows no further sign, so this is a guess.
        """
        return max(0.0, self._named_at.get((repository, reference), float("-inf")) + self._quiet_s - self._clock())

    @contextmanager
    def looking_up(self, request: Request) -> Iterator[None]:
        """A name is asked for. If the answer does not tell of a pull (there is no such image), prefetching goes on."""
        repository, reference = request.repository, request.reference
        own = request.user_agent == OWN_CLIENT or self._is_own(repository)
        if request.kind is not Kind.MANIFEST or own or self._has(repository, reference):
            yield
            return
        self._lookups += 1
        self.came.set()
        try:
            yield
        finally:
            self._lookups -= 1

    def resolved(self, request: Request, digest: Digest) -> asyncio.Event | None:
        """A name was resolved. If a pod wants the image that is being fetched, returns the event of the job's end."""
        own = self._is_own(request.repository)
        if request.kind is not Kind.MANIFEST or own or not request.user_agent.startswith(RUNTIMES):
            return None
        self.named(request.repository, request.reference, digest, request.authorization)
        names, now = [(request.repository, request.reference), (request.repository, digest)], self._clock()
        self._named_at = {name: at for name, at in self._named_at.items() if at > now - self._quiet_s}
        self._named_at |= dict.fromkeys(names, now)
        if self._fetched not in names:
            return None
        self._last_at = now
        self._control.awaited.set()
        self.came.set()
        return self._ended

    def answered(self, answer: ResponseRecord) -> None:
        """A status line goes out."""
        if self._is_for_pod(answer):
            self._last_at = self._clock()
            self.came.set()
            if answer.content is not None:
                self._running.add(answer)

    def ended(self, answer: ResponseRecord) -> None:
        """The content has been sent, or one side broke off."""
        if answer in self._running:
            self._running.remove(answer)
            self._last_at = self._clock()

    def _has(self, repository: Repository, reference: Reference) -> bool | None:
        """Whether this node has an image. The manifest of one that is being fetched may be here already."""
        return (repository, reference) != self._fetched and self._is_here(repository, reference)

    def _is_own(self, repository: Repository) -> bool:
        """Whether the runtime pulls this for the worker. Docker asks for `localhost:PORT/NAME` as just NAME."""
        return self._own is not None and str(repository) in {str(self._own[0]), self._own[0].name}

    def _is_for_pod(self, answer: ResponseRecord) -> bool:
        request = answer.request
        if request is None or request.user_agent == OWN_CLIENT:
            return False
        if self._own is None or not self._is_own(request.repository):
            is_named = answer.method == "HEAD" and request.kind is Kind.MANIFEST and answer.status < 300
            return answer.method == "GET" or (is_named and self._has(request.repository, request.reference) is False)
        if request.kind is Kind.BLOB or (answer.method == "GET" and request.reference != self._own[1]):
            return False  # what it needs beside its name, whose digests are not known here
        if request.reference != self._own[1] or answer.method in self._own_named:
            return True
        if answer.status < 300:
            self._own_named.add(answer.method)
        return False


class Lookups:
    """A source that tells `PodPulls` of each name that the runtime asks for."""

    def __init__(self, source: Source, pulls: PodPulls) -> None:
        self._source = source
        self._pulls = pulls

    async def resolve(self, request: Request) -> Descriptor:
        """As the source does, after the job that unpacks the same image has made way."""
        deadline = asyncio.get_running_loop().time() + HOLD_S_MAX
        with self._pulls.looking_up(request):
            descriptor = await self._source.resolve(request)
            if job_ended := self._pulls.resolved(request, descriptor.digest):
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await job_ended.wait()
            return descriptor

    async def open(self, request: Request) -> Content:
        """As the source does."""
        with self._pulls.looking_up(request):
            return await self._source.open(request)


class FacePulls:
    """Tells `PodPulls` what one face does, then the next observer."""

    def __init__(self, pulls: PodPulls, then: Observer) -> None:
        self._pulls = pulls
        self._then = then

    def noted(self, step: Step) -> None:
        """A step was taken."""
        self._then.noted(step)

    def answered(self, answer: ResponseRecord) -> None:
        """A status line goes out."""
        self._pulls.answered(answer)
        self._then.answered(answer)

    def ended(self, answer: ResponseRecord) -> None:
        """The content has been sent, or one side broke off."""
        self._pulls.ended(answer)
        self._then.ended(answer)
