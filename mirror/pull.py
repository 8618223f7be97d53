"""The life of a pull: which source answers, in which order, and what happens when one breaks off.

An object comes from this node's store if that has it, or else in one of these ways. The first that applies is taken:

| way | when | how |
|---|---|---|
| `_in_doubt` | it was delivered before, and not committed | complete holders or the registry, hashed on the way |
| `_verified` | everything is to be verified | from the herd, hashed on the way |
| `_shared` | the store keeps what passes, or few nodes of the zone have it (a manifest: none) | one transfer for all |
| `_small` | it is verified before its first byte goes out | one transfer, from a complete holder if there is one |
| `_relayed` | most nodes have it | straight from a holder's connection, without a copy here |

What breaks off goes on at the same offset from the next source, within the same answer. The end of what is hashed is
held back until its digest is known to be right. Tags were resolved before (`mirror.access.tags`): all is by digest.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.content.empty_config import find_empty_config
from mirror.content.expected_sizes import ExpectedSizes
from mirror.content.resuming import resuming
from mirror.content.source import FirstOf, ObservedBody
from mirror.content.trace import RequestTrace, What
from mirror.content.verification import VERIFY_FIRST_BYTES_MAX, hashed_on_its_way
from mirror.errors import NotFoundError, SourceError, UnavailableError
from mirror.herd import Unshared
from mirror.oci import Kind
from mirror.transfers.early import EARLY_BYTES_MAX, RUNTIMES, EarlyFetches
from mirror.transfers.single_flight import Shared

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Mapping
    from typing import Any

    from mirror.content.source import Content, Request, Source
    from mirror.herd import Herd
    from mirror.herd.in_step import InStep
    from mirror.oci import Descriptor, Digest
    from mirror.peers.quarantine import Quarantine
    from mirror.stores import Holdings
    from mirror.transfers.single_flight import Transfers

UNREADABLE_S: Final = 60.0
"""How long the store is not asked for an object after its file broke off: the client that comes again gets the rest
from elsewhere. More spares it a bad disk; less comes back sooner to one that only was slow."""
UNREADABLE_MAX: Final = 1024
"""Of how many objects that is known; the one that broke off first goes first."""

log = logging.getLogger(__name__)


class Pull:
    """A `Source` made of others: the store, then `peers`, the `herd` and `upstream`. All is by digest.

    `verify_all`: hash also what the runtime verifies when it commits. The small objects that a manifest lists are
    fetched early for runtimes (`mirror.transfers.early`), unless this node `holds` them, or the client may not have
    them: `check` raises what it would hear. For other clients `expect` is told of them. `relayed` asks members through
    whom a registry's object came who gave it, and whether all of them said. `in_step` says which large layers to take
    before the runtime asks. `audit` starts to verify the suspect holders of a blob that is in doubt.
    """

    def __init__(
        self,
        store: Holdings,
        peers: Source,
        upstream: Source,
        herd: Herd,
        *,
        transfers: Transfers,
        quarantine: Quarantine | None = None,
        suspicion: Quarantine | None = None,  # the former name of `quarantine`
        relayed: Callable[[str, Digest, set[str]], Coroutine[Any, Any, tuple[set[str], bool]]],
        verify_all: bool = False,
        expect: Callable[[Request, Iterable[Digest]], None] = lambda _request, _digests: None,
        holds: Callable[[Digest], bool] = lambda _digest: True,
        check: Callable[[Request], Coroutine[Any, Any, None]] | None = None,
        in_step: InStep | None = None,
        audit: Callable[[Request], None] = lambda _request: None,
    ) -> None:
        quarantine = quarantine or suspicion
        assert quarantine is not None, "a quarantine is required"
        self._store = store
        self._peers = peers
        self._upstream = upstream
        self._herd = herd
        self._alone = Unshared(herd)
        self._beside_store = _BesideStore(self._alone)
        self._transfers = transfers
        self._quarantine = quarantine
        self._relayed_by = relayed
        self._audit = audit
        self._asking: dict[Digest, asyncio.Task[tuple[set[str], bool]]] = {}
        self._verify_all = verify_all
        self._sizes = ExpectedSizes(self._expect)
        self._on_listed = expect
        self._holds = holds
        self._check = check
        self._early = EarlyFetches()
        self._in_step = None if verify_all else in_step

    async def aclose(self) -> None:
        """Fetch nothing more that no client asked for."""
        await self._early.aclose()

    async def resolve(self, request: Request) -> Descriptor:
        """Describe an object: by the first source that has it.

        A manifest that nobody has is fetched at once, for all who want it: whoever asks what it is wants it next.
        """
        if request.kind is not Kind.MANIFEST:
            known = find_empty_config(request)
            sources = FirstOf([self._store, self._peers, self._upstream])
            return known.descriptor if known else await sources.resolve(request)
        try:
            return await FirstOf([self._store, self._peers]).resolve(request)
        except (NotFoundError, UnavailableError):
            content = await self._shared(request.in_part(None))
            await content.body.aclose()
            return content.descriptor

    def named(self, request: Request) -> None:
        """A client was told that a tag means this manifest. A runtime that lacks it will ask for it next.

        Not for one that had to log in. containerd does so anew for the manifest; spared that, it would come for the
        layers without credentials, and lead others to a refusal.
        """
        is_lacking = request.user_agent.startswith(RUNTIMES) and not self._holds(request.digest)
        if is_lacking and request.authorization is None and self._is_shared(request):
            self._early.begin(partial(self._fetch_manifest_early, request), request.digest)

    def at_hand(self, request: Request) -> Content | None:
        """What the store has at hand, or a small blob that it lacks and that came into memory."""
        if self._beside_store.lacks(request.digest):
            return None
        content = self._store.at_hand(request)
        if content is None and request.kind is Kind.BLOB and request.range is None:
            content = None if self._holds(request.digest) else self._transfers.at_hand(request)
            if content is not None:
                request.trace.note(What.ABSENT, "store")
                self._asked(request)
        return content

    async def open(self, request: Request) -> Content:
        """Open an object: from the store, or in the way that applies."""
        if (stored := find_empty_config(request) or await self._stored(request)) is not None:
            return stored
        request = self._sizes.expected(request)
        if request.kind is Kind.BLOB:
            self._asked(request)
        # What podman and its kin take they keep elsewhere, so it says nothing that this node's store does not get it.
        is_seen = not request.all_or_nothing
        from_start = request.range is None or request.range.first == 0
        doubted = is_seen and self._quarantine.doubted(request.digest, from_start=from_start)
        if doubted or self._quarantine.blames_upstream(request.digest):
            request = replace(request, past_mirrors=True)  # which may have the same wrong bytes still
        if doubted:
            await self._ask_relays(request)
            self._audit(request)
            content = await self._in_doubt(request)
        elif self._verify_all:
            content = await self._verified(request)
        else:
            if self._is_shared(request):
                content = await self._shared(request)
            elif hashed_on_its_way(request, request.size):
                content = await self._small(request)
            else:
                content = await self._relayed(request)
            content = resuming(self._alone, request, content)
        size = content.descriptor.size
        if is_seen and content.positions and size is not None and size > VERIFY_FIRST_BYTES_MAX:
            content.body = _Delivery(content, self._quarantine, verified=doubted or self._verify_all)
        return await self._sizes.learn(request, content)

    def _is_shared(self, request: Request) -> bool:
        return self._store.keeps or self._herd.crowded(request)

    def _asked(self, request: Request) -> None:
        """A client asks for a blob that the store lacks."""
        if request.user_agent.startswith(RUNTIMES):
            self._early.asked(request.repository, request.digest, partial(self._fetch_early, request))
            if self._in_step is not None:
                self._in_step.asked(request.repository, request.digest, partial(self._take_along, request))

    def _expect(self, request: Request, sizes: Mapping[Digest, int]) -> None:
        """A manifest was given to a client, which may want what it lists."""
        if request.user_agent.startswith(RUNTIMES):
            self._early.expect(request.repository, sizes, partial(self._fetch_early, request))
            if self._in_step is not None:
                large = (digest for digest, size in sizes.items() if size > EARLY_BYTES_MAX and not self._holds(digest))
                self._in_step.expect(request.repository, large)
        else:
            self._on_listed(request, [digest for digest, size in sizes.items() if size <= EARLY_BYTES_MAX])

    async def _fetch_early(self, request: Request, digest: Digest) -> None:
        """Begin a transfer of a small blob, which stays for a moment though nobody reads it."""
        if not self._holds(digest):
            wanted = await self._unasked(request, digest)
            if await self._transfers.can_keep(wanted):
                await (await self._open_unasked(wanted)).body.aclose()

    async def _fetch_manifest_early(self, request: Request, digest: Digest) -> None:
        """The same for a manifest, and then for what it lists."""
        wanted = await self._unasked(request, digest, Kind.MANIFEST)
        content = await self._sizes.learn(wanted, await self._open_unasked(wanted))
        await content.body.aclose()

    @asynccontextmanager
    async def _take_along(self, request: Request, digest: Digest) -> AsyncGenerator[None, None]:
        """Meanwhile a large blob comes into a transfer and stays there, if there is room for all of it."""
        wanted = await self._unasked(request, digest)
        async with AsyncExitStack() as stack:
            if not self._holds(digest) and self._is_shared(wanted) and self._transfers.has_room(wanted):
                content = await self._open_unasked(wanted)
                stack.push_async_callback(content.body.aclose)
                if not self._transfers.run_ahead(wanted):
                    await stack.aclose()
            yield

    async def _unasked(self, request: Request, digest: Digest, kind: Kind = Kind.BLOB) -> Request:
        """The request that the same client would make for another object. Raises what it would hear if it may not."""
        wanted = replace(
            request, kind=kind, reference=digest, range=None, size=None, missed=set(), trace=RequestTrace()
        )
        wanted = self._sizes.expected(wanted)
        if self._check is not None:
            await self._check(wanted)
        return wanted

    async def _open_unasked(self, wanted: Request) -> Content:
        content = await (self._shared if self._is_shared(wanted) else self._small)(wanted)
        if content.source != "in_flight":
            self._transfers.unread(wanted)
        return content

    async def _stored(self, request: Request) -> Content | None:
        if self._beside_store.lacks(request.digest):
            request.trace.note(What.UNAVAILABLE, "store")
            return None
        try:
            return resuming(self._beside_store, request, await self._store.open(request))
        except NotFoundError:
            request.trace.note(What.ABSENT, "store")
        except SourceError as error:
            request.trace.note(What.UNAVAILABLE, "store")
            log.warning("the store cannot serve %s: %s", request.digest, error)
        return None

    async def _in_doubt(self, request: Request) -> Content:
        """Not from the herd: what is in flight elsewhere may be the same wrong bytes."""
        complete = FirstOf([self._peers, self._upstream])
        return await self._transfers.open(request, complete, complete, verify=True)

    async def _verified(self, request: Request) -> Content:
        return await self._transfers.open(request, self._herd, self._alone, verify=True)

    async def _shared(self, request: Request) -> Content:
        return await self._transfers.open(request, self._herd, self._alone, verify=False)

    async def _small(self, request: Request) -> Content:
        """A transfer, since in memory it would be there once for each request."""
        holder, alone = FirstOf([self._peers, self._herd]), FirstOf([self._peers, self._alone])
        return await self._transfers.open(request, holder, alone, verify=False)

    async def _relayed(self, request: Request) -> Content:
        """Whoever comes next finds complete holders too, and needs no copy of it here."""
        shared = Shared(self._transfers, self._herd, self._alone)
        return await self._transfers.join(request) or await FirstOf([self._peers, shared]).open(request)

    async def _ask_relays(self, request: Request) -> None:
        """Ask who gave what is in doubt, once; all who want it wait for that."""
        digest, registry = request.digest, request.repository.registry
        while True:
            asking = self._asking.get(digest)
            if asking is None and (relays := self._quarantine.to_ask(digest)):
                asking = self._asking[digest] = asyncio.create_task(self._relayed_by(registry, digest, relays))
                asking.add_done_callback(partial(self._told, digest))
            if asking is None:
                return
            await asyncio.wait([asking])

    def _told(self, digest: Digest, asking: asyncio.Task[tuple[set[str], bool]]) -> None:
        del self._asking[digest]
        if not asking.cancelled():
            givers, all_said = asking.result()
            self._quarantine.told(digest, givers, all_said=all_said)


class _BesideStore:
    """The source that goes on where a file of the store breaks off; so it knows which files those are."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._unreadable: OrderedDict[Digest, float] = OrderedDict()

    def lacks(self, digest: Digest) -> bool:
        """Whether the store's file of an object broke off lately."""
        until = self._unreadable.get(digest)
        return until is not None and until > asyncio.get_running_loop().time()

    async def resolve(self, request: Request) -> Descriptor:
        """As the source does."""
        return await self._source.resolve(request)

    async def open(self, request: Request) -> Content:
        """As the source does, for the rest of an object."""
        self._unreadable[request.digest] = asyncio.get_running_loop().time() + UNREADABLE_S
        self._unreadable.move_to_end(request.digest)
        if len(self._unreadable) > UNREADABLE_MAX:
            self._unreadable.popitem(last=False)
        return await self._source.open(request)


class _Delivery(ObservedBody):
    """The bytes of a large object, of which it is noted what the runtime was given, and by whom."""

    def __init__(self, content: Content, quarantine: Quarantine, *, verified: bool) -> None:
        super().__init__(content.body)
        self._content = content
        self._quarantine = quarantine
        self._verified = verified
        self._open = True
        quarantine.gives(content.descriptor.digest, (content.givers, content.relays), partial=content.partial)

    async def aclose(self) -> None:
        """Release the source."""
        content = self._content
        if self._open and self.taken and content.positions:
            self._quarantine.gave(
                content.descriptor.digest,
                (content.givers, content.relays),
                to_end=content.positions.start + self.taken == content.descriptor.size,
                verified=self._verified,
                partial=content.partial,
            )
        self._open = False
        await super().aclose()
