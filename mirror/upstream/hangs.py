"""Tells a hung server from a slow one, for the requests whose answer decides a pull.

Such a request may take `HANG_S`. A server is *hung* once a request has ended without an answer after more than
`HUNG_WAIT_S`, by that timeout or a gateway's, and the server has answered no other since that one was sent. Callers
then get a `HungError` after `HUNG_WAIT_S`, while their requests run on. The mark ends with the next answer, however
late, or after `LATELY_S`.

Two more kinds of request keep a working server from looking hung:

- The open request is repeated every `REPEAT_S`, because its connection or backend may be the only bad one.
- A *witness* asks for something that is easy to answer, with the same login. A cache that is copying a large image
  holds that image's tag, but answers for a made-up one.

A slow server may count each request with a wrong password as a failed login. So a request with a password is
followed by only one other, shortly before the server would count as hung: its witness, or else a repetition.
"""

import asyncio
import secrets
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from cachetools import LRUCache

from mirror.core.background_tasks import BackgroundTasks
from mirror.core.oci import Tag
from mirror.upstream.connecting import HungError, is_slow
from mirror.upstream.error_responses import GATEWAY_ERRORS, OutageError, is_answer
from mirror.upstream.health import LATELY_S, Server

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from mirror.core.http_client.response import Response

    Exchange = Callable[[], Coroutine[Any, Any, Response]]
    """Sends one request, with `HANG_S` as the timeout for its response."""

HANG_S: Final = 60.0
"""Twice what containerd 2.3 allows. With a lower value, slower servers count as hung."""
HUNG_WAIT_S: Final = 24.0
"""The wait for a server that is hung already. It must end before containerd 2.3 gives up."""
REPEAT_S: Final = 8.0
"""With a higher value, a server that loses requests at random counts as hung more often. A lower one adds load."""
OPEN_MAX: Final = 32
"""The number of a service's open requests at which none is repeated. An answer to any of them ends a hang."""
SERVICES_MAX: Final = 1024
"""The number of services whose marks are kept. The least recently used one is dropped."""
MADE_UP_PREFIX: Final = "skvaller-reach-"
"""The start of each tag that only tests a server."""


def made_up_tag() -> Tag:
    """Return a tag that no repository has, and whose 404 no cache has stored."""
    return Tag(MADE_UP_PREFIX + secrets.token_hex(8))


class Service(NamedTuple):
    """The part of a server that has a mark of its own, because it can hang while the rest works.

    `project` is the first component of a repository's name: Harbor's projects can be caches of different registries.
    `has_login` is there because a registry whose storage hangs still challenges requests without one.
    """

    registry: str
    server: Server
    url: str
    project: str
    has_login: bool

    def __str__(self) -> str:
        return f"the token server of {self.registry}" if self.server is Server.TOKENS else self.registry


class _Mark:
    """`lost_at` is when the latest request was sent that ended late and without an answer."""

    def __init__(self) -> None:
        self.answered_at = -inf
        self.lost_at = -inf
        self.open = 0

    @property
    def is_hung(self) -> bool:
        return self.lost_at >= max(self.answered_at, _now() - LATELY_S)

    @property
    def last_chance_s(self) -> float:
        """How long a caller may wait before it sends a request whose answer should still arrive in time."""
        return HUNG_WAIT_S - REPEAT_S if self.is_hung else HANG_S - 2 * REPEAT_S


class Hangs:
    """Sends requests as the module describes. The owner must call `aclose`."""

    def __init__(self) -> None:
        self._marks: LRUCache[Service, _Mark] = LRUCache(SERVICES_MAX)
        self._requests = BackgroundTasks()

    async def aclose(self) -> None:
        """Cancel the requests that are still open."""
        await self._requests.aclose()

    def recovered(self, registry: str) -> None:
        """End the marks of a registry and its token server, which have passed a probe after they failed one."""
        for service, mark in list(self._marks.items()):
            if service.registry == registry and service.server is not Server.MIRRORS:
                mark.answered_at = _now()

    async def send(
        self, service: Service, request: Exchange, witness: Exchange | None, *, has_password: bool
    ) -> Response:
        """Return the first request's response, or a repetition's answer. `witness` is None if nothing is easier.

        Raises the first request's error, or an `OutageError` that is caused by a `HungError`.
        """
        mark = self._marks.setdefault(service, _Mark())
        race = _Race(self._start(mark, request))
        is_tested = False
        waited_s = 0.0  # counted in steps, so that an agent that was suspended finds no hang when it wakes up
        try:
            while True:
                await asyncio.wait([race.winner], timeout=REPEAT_S)
                if not race.winner.done():
                    waited_s += REPEAT_S
                if waited_s >= HUNG_WAIT_S and mark.is_hung and race.is_unanswered:
                    raise OutageError(f"{service} hangs") from HungError("it hangs")
                if race.winner.done():
                    return race.take()
                if has_password and (is_tested or waited_s < mark.last_chance_s):
                    continue
                if witness and not is_tested:
                    self._start(mark, witness).add_done_callback(partial(_record_witness, mark))
                if not (witness and has_password) and mark.open < OPEN_MAX:
                    race.add(self._start(mark, request))
                is_tested = True
        finally:
            race.close()

    def _start(self, mark: _Mark, exchange: Exchange) -> asyncio.Task[Response]:
        request = self._requests.adopt(asyncio.create_task(exchange()))
        request.add_done_callback(partial(_record, mark, _now()))
        mark.open += 1
        return request


class _Race:
    """A request and its repetitions. `winner` gets the first request when it ends, or a repetition that is answered.

    A repetition's error does not count: a busy server may reject it, and still answer the first request.
    """

    def __init__(self, first: asyncio.Task[Response]) -> None:
        self.winner: asyncio.Future[asyncio.Task[Response]] = asyncio.get_running_loop().create_future()
        self._requests: list[asyncio.Task[Response]] = []
        self._is_taken = False
        self.add(first)

    def add(self, request: asyncio.Task[Response]) -> None:
        self._requests.append(request)
        request.add_done_callback(self._ended)

    @property
    def is_unanswered(self) -> bool:
        """Whether the first request is still open or has timed out, and no repetition was answered."""
        return not self.winner.done() or is_slow(self.winner.result().exception())

    def take(self) -> Response:
        """Return the winner's response, or raise its error. An answer makes the other requests needless."""
        self._is_taken = True
        winner = self.winner.result()
        if _is_answered(winner):
            for request in self._requests:
                request.cancel()
        return winner.result()

    def close(self) -> None:
        """Release the responses that nobody takes, now and when they arrive."""
        if not (self.winner.cancel() or self._is_taken):
            _discard(self.winner.result())

    def _ended(self, request: asyncio.Task[Response]) -> None:
        if not self.winner.done() and (request is self._requests[0] or _is_answered(request)):
            self.winner.set_result(request)
        else:
            _discard(request)


def _record(mark: _Mark, sent_at: float, request: asyncio.Task[Response]) -> None:
    mark.open -= 1
    if _is_answered(request):
        mark.answered_at = _now()
    elif not request.cancelled() and _now() - sent_at > HUNG_WAIT_S:
        mark.lost_at = max(mark.lost_at, sent_at)


def _record_witness(mark: _Mark, witness: asyncio.Task[Response]) -> None:
    # Some caches answer 500 or 429 for a tag that they cannot get. Only a gateway's error says nothing about them.
    if _has_response(witness) and witness.result().status not in GATEWAY_ERRORS:
        mark.answered_at = _now()
    _discard(witness)


def _has_response(request: asyncio.Task[Response]) -> bool:
    return not request.cancelled() and request.exception() is None


def _is_answered(request: asyncio.Task[Response]) -> bool:
    return _has_response(request) and is_answer(request.result())


def _discard(request: asyncio.Task[Response]) -> None:
    if _has_response(request):
        request.result().close()


def _now() -> float:
    return asyncio.get_running_loop().time()
