"""Upload slots: how many blobs a node gives to its peers at the same time. Pure-ASGI middleware of the peer face.

Beyond that many, each further upload would only slow the others down. The peer is told so at once (503), with the names
of others to ask: first those that this node gives the same blob to, since they can pass it on while it comes. So a herd
forms a chain, in which each node sends a blob once, and whoever joins is sent on to its end; where that would be too
long, a tree, in which each sends it twice. The slots of a node for all its blobs together spread them over all nodes.

The first reader of a blob that this node is still downloading takes no slot. It mostly waits, it gets the bytes no
faster than they arrive here, and refusing it would cost a second copy from the registry.

A node of which each reader gets all that there is has one slot more every few seconds; for the same blob only when it
has that from no other node. Further down a reader more would get nothing that it does not get below, and when the node
gets more itself, all its readers would share that. Who has waited gets a slot beyond that too: nobody starves because
others are slow. Whoever this node itself has the blob from gets a 404 at once, before it waits for what it would have
to give itself. A 429 is never given: runtimes repeat it at once. Manifests are small and need no slot.

In a large zone pieces (`mirror.swarm`) take the place of the tree. The tree is left for members that know no pieces, as
those of 0.1.0, and for layers that are too small for pieces or too large for the spool. `CHILDREN_MAX` can go when
there are none of these; chains need all the rest.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Final, Protocol

from mirror.errors import Code, error_body
from mirror.oci import Digest, InvalidDigestError
from mirror.peers.headers import (
    ALTERNATIVES_HEADER,
    ALTERNATIVES_MAX,
    ONLY_READER_HEADER,
    READER_HEADER,
    SOURCE_HEADER,
    WAITED_HEADER,
    Load,
    read_member,
    write_names,
)
from mirror.server.asgi_extensions import SPLICE
from mirror.server.request_limits import RefusalObserver

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

CHILDREN_MAX: Final = 2
"""How many peers are given the same blob at a time. More make the tree flatter and each upload slower: with `k`
children a large herd takes about `k` times as long as one upload."""
CHAIN_MAX: Final = 32
"""In a zone of so many nodes it is one. In a longer chain each node that fails or is slow delays too many others."""
WAIT_S: Final = 3.0
"""Who has waited so long may have one slot more than others, after twice that two, and so on. Shorter waits make the
slots mean less in a slow network; longer ones bring its nodes nearer to the time when they go upstream on their own."""
RAISE_S: Final = 3.0
"""So long after the last newcomer it is known how much the readers get beside each other."""
ANSWERS_MAX: Final = 64
"""More than this, or than there are slots, are not given at a time, however long the wait and in however many parts."""
FORWARDS_MAX: Final = 256
"""How many blobs that are still being downloaded have a reader without a slot. A runtime downloads three layers of each
image at a time."""
FAR_CHILDREN_MAX: Final = 1
"""How many of them may be in other zones: the nodes of this one have no other source."""

WAITED_DIGITS_MAX: Final = 4
"""Nobody waits for hours; what is longer is nonsense."""

_READER: Final = READER_HEADER.lower().encode()
_WAITED: Final = WAITED_HEADER.lower().encode()
_SOURCE: Final = SOURCE_HEADER.lower().encode()


class SlotsObserver(RefusalObserver, Protocol):
    """Is told how busy the node is, for metrics."""

    def uploading(self, uploads: int) -> None:
        """So many slots are taken now."""
        ...


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What a node knows of others."""

    alternatives: Callable[[Digest], Sequence[str]]
    """The names of the other members that have a digest, best first."""
    lineage: Callable[[Digest], Collection[str]]
    """Those through whom this node gets it at the moment."""
    near: Callable[[str], bool]
    """Whether a member is in this node's zone."""
    slow: Callable[[], bool]
    """Whether this node was found too slow of late: newcomers are sent to others, if there are any, and come back."""
    chains: Callable[[], bool] = lambda: False
    """See `goes_in_chains`."""
    holds: Callable[[Digest], bool] = lambda _digest: True
    """Whether this node's store has a blob."""


class UploadSlots:
    """Gives `slots` uploads way at a time, and tells in each answer how many there are."""

    def __init__(self, app: ASGIApp, observer: SlotsObserver, slots: int, surroundings: Surroundings) -> None:
        self._app = app
        self._observer = observer
        self._slots = slots
        self._surroundings = surroundings
        self._rng = random.Random()  # noqa: S311 - spreads load
        self._answers: list[Callable[[], bool]] = []  # whether each reader keeps up
        self._admitted_at = float("-inf")
        self._children: dict[Digest, list[str]] = {}
        self._forwards: set[Digest] = set()  # one reader of each takes no slot
        self._sent_on: dict[Digest, dict[str, None]] = {}  # who was sent to others, in this order
        self._only: dict[Digest, str] = {}  # who was the only reader when it came, and keeps no copy for others

    @property
    def load(self) -> Load:
        """How many slots are taken."""
        return Load(self._uploads(), self._slots)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on when it needs no slot or gets one, else answer 503."""
        digest, load = _blob(scope), self.load
        if digest is None:
            await self._app(scope, receive, _telling(load, send))
            return
        child, beyond = _child(scope), int(_waited_s(scope) / WAIT_S)
        children = self._children.get(digest, [])
        lineage = self._surroundings.lineage(digest)
        if child in lineage:
            await _refuse(send, Code.BLOB_UNKNOWN, "the blob comes from the member that asks for it", load)
            return
        others = self._others(digest, child, children)
        further = child != "" and child in children  # a part, of a blob that it is given already
        spare = self._has_room()
        forwards = not children and len(self._forwards) < FORWARDS_MAX and not self._surroundings.holds(digest)
        full = not further and load.uploads >= self._slots + beyond and not spare
        full |= len(self._answers) - len(self._forwards) >= max(ANSWERS_MAX, self._slots)
        spared = not beyond and others and self._surroundings.slow()
        if (full and not forwards) or spared or self._enough(digest, child, beyond, spare=spare and not lineage):
            self._observer.refused("slots")
            if children and child:
                self._note_sent_on(digest, child)
            await _refuse(send, Code.UNAVAILABLE, "all upload slots are taken", load, others)
            return
        keeps_up = scope.get("extensions", {}).get(SPLICE, {}).get("keeps_up", _unknown)
        self._answers.append(keeps_up)
        self._admitted_at = asyncio.get_running_loop().time()
        self._children.setdefault(digest, []).append(child)
        if forwards:
            self._forwards.add(digest)
        self._observer.uploading(self._uploads())
        try:
            if not children:
                send = self._telling_only(digest, child, send)
            elif self._only.get(digest) == child and b"range" not in dict(scope["headers"]):
                del self._only[digest]  # it begins again, with a copy for others (`mirror.transfers.straight`)
            await self._app(scope, receive, _telling(load, send))
        finally:
            self._answers.remove(keeps_up)
            self._children[digest].remove(child)
            if not self._children[digest]:
                del self._children[digest]
                self._forwards.discard(digest)
                self._only.pop(digest, None)
                self._sent_on.pop(digest, None)
            self._observer.uploading(self._uploads())

    def _uploads(self) -> int:
        """How many slots are taken: one for each blob and member that has it, in however many parts."""
        readers = sum(len({*children} - {""}) + children.count("") for children in self._children.values())
        return readers - len(self._forwards)

    def _has_room(self) -> bool:
        """Whether each reader still gets all that there is to give, some time after the last newcomer.

        Under TLS that is not known, and there is never room beyond the slots.
        """
        since_s = asyncio.get_running_loop().time() - self._admitted_at
        return since_s >= RAISE_S and all(keeps_up() for keeps_up in self._answers)

    def _enough(self, digest: Digest, child: str, beyond: int, *, spare: bool) -> bool:
        """Whether a blob has as many readers as it may. Who is one already may have further parts of it."""
        near, members = self._surroundings.near, set(self._children.get(digest, ()))
        if child in members:
            return False
        alike = {each for each in members if near(each) == near(child)}
        if not near(child) and len(alike) >= FAR_CHILDREN_MAX:
            return True
        if self._surroundings.chains():
            # Who comes back got nothing from the only reader, which is too far ahead, and begins the chain.
            came_back = child in self._sent_on.get(digest, ())
            return len(alike - {self._only.get(digest) if came_back else None}) > beyond and not spare
        return len(members) >= CHILDREN_MAX + beyond and not spare

    def _others(self, digest: Digest, child: str, children: Sequence[str]) -> list[str]:
        """Whom to ask instead: the children of this node in random order, so that their trees grow alike."""
        named = [name for name in dict.fromkeys(children) if name not in ("", child)]
        self._rng.shuffle(named)
        named.sort(key=lambda name: name == self._only.get(digest))
        if named and self._surroundings.chains() and (last := self._last_before(digest, child)):
            named = [last, *(name for name in named if name != last)]
        return [
            *named,
            *(name for name in self._surroundings.alternatives(digest) if name != child and name not in named),
        ]

    def _last_before(self, digest: Digest, child: str) -> str | None:
        """Who was sent on last before this one, and is at the end of the chain or on its way there.

        Whoever comes again is sent to the same: two that wait for each other would get nothing.
        """
        near = self._surroundings.near
        before = takewhile(lambda name: name != child, self._sent_on.get(digest, ()))
        return next(iter(deque((name for name in before if near(name) == near(child)), maxlen=1)), None)

    def _note_sent_on(self, digest: Digest, child: str) -> None:
        sent_on = self._sent_on.setdefault(digest, {})
        sent_on.setdefault(child)
        if len(sent_on) > CHAIN_MAX:
            del sent_on[next(iter(sent_on))]

    def _telling_only(self, digest: Digest, child: str, send: Send) -> Send:
        """Tell the only reader of a blob that it is, when the blob is whole: what is in flight others want as well."""

        async def send_to_only(message: Message) -> None:
            if message["type"] == "http.response.start" and (_SOURCE, b"store") in message.get("headers", ()):
                self._only[digest] = child
                message["headers"] = [*message["headers"], (ONLY_READER_HEADER.lower().encode(), b"1")]
            await send(message)

        return send_to_only


def goes_in_chains(zone_size: int) -> bool:
    """Whether blobs go from node to node in a chain, in a zone of so many."""
    return zone_size <= CHAIN_MAX


def _unknown() -> bool:
    """Whether a reader keeps up of whom the server does not tell: as if it did not."""
    return False


def _blob(scope: Scope) -> Digest | None:
    """The digest of the blob that is asked for; None for anything else (the registry says what is wrong with it)."""
    before, _, last = scope.get("path", "").rpartition("/")
    if scope.get("method") != "GET" or not before.endswith("/blobs"):
        return None
    try:
        return Digest.parse(last)
    except InvalidDigestError:
        return None


def _child(scope: Scope) -> str:
    """The name of the member that asks; "" when it does not say."""
    return next((read_member(value.decode("latin-1")) for name, value in scope["headers"] if name == _READER), "")


def _waited_s(scope: Scope) -> int:
    """How long the member has waited, as it says; 0 when it does not say."""
    told = next((value for name, value in scope["headers"] if name == _WAITED), b"")
    return int(told) if told.isdigit() and len(told) <= WAITED_DIGITS_MAX else 0


def _telling(load: Load, send: Send) -> Send:
    async def send_with_load(message: Message) -> None:
        if message["type"] == "http.response.start":
            message["headers"] = [*message.get("headers", ()), load.header]
        await send(message)

    return send_with_load


async def _refuse(send: Send, code: Code, why: str, load: Load, alternatives: Sequence[str] = ()) -> None:
    body = error_body(code, why)
    headers = [
        (b"content-type", b"application/json"),
        (b"content-length", str(len(body)).encode()),
        load.header,
    ]
    if code is Code.UNAVAILABLE:
        headers.append((ALTERNATIVES_HEADER.lower().encode(), write_names(alternatives[:ALTERNATIVES_MAX]).encode()))
    await send({"type": "http.response.start", "status": code.status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
