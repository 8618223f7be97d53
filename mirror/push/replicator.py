"""Confirms pushes, and keeps this node's copies as `mirror.push.placement` says. See the package's docstring."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from mirror.cluster.keys import PUSH_GROUP, fact_key, tag_group
from mirror.cluster.meaning import Fact, Origin
from mirror.content.source import Request, read_chunks
from mirror.content.threads import in_thread_or_here
from mirror.errors import CorruptError, NotFoundError, SourceError, UnavailableError
from mirror.oci import Kind, Tag
from mirror.push.catalog import Catalog, Record, Report, State, object_key
from mirror.push.directory import NoSpaceError
from mirror.push.manifests import OBJECTS_MAX, InvalidManifestError, Manifest
from mirror.push.placement import Placement

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator

    from gossip import Node
    from mirror.cluster.tags import ClusterTags
    from mirror.content.source import Source
    from mirror.oci import Digest, Repository
    from mirror.push.catalog import Name
    from mirror.push.directory import Directory

REPAIRS_AT_ONCE: Final = 2
"""Images that this node copies at a time. Offers are not counted, because a client waits for them."""
SOURCES_MAX: Final = 3
"""How many holders are tried for a blob that breaks off or has wrong bytes."""
_UNCHANGED: Final = "nothing was changed"
_CHANGED: Final = "the name has changed, but only this node is known to have it"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Timing:
    """All durations of replication, in seconds."""

    poll_s: float = 0.1
    """How often the gossiped reports are checked for changes. A push waits for about four such checks."""
    members_s: float = 2.0
    """How often the members are checked for changes."""
    sweep_s: float = 30.0
    """How often expired images and unused blobs are deleted."""
    decline_s: float = 30.0
    """How long a node that could not take a copy leaves it to others."""
    confirm_s: float = 60.0
    """How long a push waits for a second copy, plus one second for each `confirm_bytes_per_s`."""
    confirm_bytes_per_s: int = 2_000_000
    removal_s: float = 2.0
    """How long a removal waits until all holders have deleted the image."""
    joining_s: float = 5.0
    """How long a node that has met nobody yet waits before it trusts its own records."""


class UnconfirmedError(UnavailableError):
    """No second node took the image in time. The message says whether the name has changed."""


class Replicator:
    """This node's part. `holders` is the source of blobs that other nodes have in their push directories.

    `now` returns Unix time.
    """

    def __init__(
        self,
        node: Node,
        tags: ClusterTags,
        directory: Directory,
        holders: Source,
        *,
        timing: Timing | None = None,
        now: Callable[[], float] = time.time,
    ) -> None:
        self.now = now
        self._node = node
        self._tags = tags
        self._directory = directory
        self._holders = holders
        self._timing = timing or Timing()
        self._leaving = False
        self._is_index_full = False
        self._published: set[bytes] = set()
        self._parsed: dict[bytes, Report | None] = {}
        self._catalog = Catalog(())
        self._changes = -1
        self._offers: list[Record] = []
        self._ready: set[Record] = set()
        self._declined: dict[Record, tuple[str, float]] = {}  # the reason, and until when
        self._copying: dict[Record, asyncio.Task[None]] = {}
        self._saving: set[Record] = set()
        self._fetching: dict[Digest, asyncio.Event] = {}
        self._repairs = asyncio.Semaphore(REPAIRS_AT_ONCE)
        self.joined = asyncio.Event()
        """Set when this node has heard the records of the others, or has waited long enough."""

    @property
    def catalog(self) -> Catalog:
        """What all nodes say now. It is the same object until a report changes."""
        if self._changes != self._node.group_changes:
            self._changes = self._node.group_changes
            keys = self._node.keys_in_group(PUSH_GROUP)
            if keys != list(self._parsed):
                self._parsed = {key: self._parsed.get(key) or Report.parse(key) for key in keys}
                self._catalog = Catalog(report for report in self._parsed.values() if report is not None)
        return self._catalog

    def placement(self) -> Placement:
        """The rules, applied to what is known now."""
        return Placement(self.catalog, self._zones())

    def exists(self, digest: Digest, kind: Kind = Kind.BLOB) -> bool:
        """Whether this node or another one that is up has a pushed object."""
        here = self._directory.sizes if kind is Kind.BLOB else self._directory.manifests
        return digest in here or bool(self._node.holders(object_key(digest, kind), 1))

    def publish(self) -> None:
        """Make this node's gossiped reports equal to its state."""
        me = self._node.me.name
        reports = [Report(State.HOLDS, me, record) for record in self._directory.records.values()]
        reports += [Report(State.OFFERS, me, offer) for offer in self._offers]
        reports += [Report(State.READY, me, offer) for offer in self._ready]
        reports += [Report(State.DECLINES, me, record, reason) for record, (reason, _) in self._declined.items()]
        keys = {report.key for report in reports} | set(self._tag_facts())
        before, self._published = self._published, keys
        # New keys go first: others must never see a moment in which a replaced tag has no record.
        added = keys - before
        if self._is_index_full:  # gossip drops keys beyond its limit, so all are tried again
            added = keys | set(map(object_key, self._directory.sizes))
            added |= {object_key(digest, Kind.MANIFEST) for digest in self._directory.manifests}
        for key in sorted(added):
            self._node.add(key)
        for key in sorted(before - keys):
            self._node.remove(key)
        self._is_index_full = not all(map(self._node.holds, added))
        accepts = self._directory.bytes_max and not (self._leaving or (self._is_index_full and self.joined.is_set()))
        (self._node.add if accepts else self._node.remove)(Report(State.ACCEPTS, me).key)

    def last_push_ms(self, name: Name) -> int:
        """The highest version of a tag that any node remembers. Nodes that only pulled the image remember it too."""
        if not isinstance(name.reference, Tag):
            return 0
        answer = self._tags.known(name.repository, name.reference, self.now()).answer
        return answer.at_ms if answer is not None and answer.origin is Origin.PUSH else 0

    def _tag_facts(self) -> Iterator[bytes]:
        """This node's records for `mirror.cluster.meaning`, through which the rest of the agent knows pushed tags."""
        now = self.now()
        for name, record in self._directory.records.items():
            if isinstance(name.reference, Tag):
                has_expired = record.digest is not None and not record.is_live(now)
                fact = Fact(Origin.PUSH, record.version + has_expired, None if has_expired else record.digest)
                yield fact_key(tag_group(name.repository, name.reference), fact)

    # A push to this node.

    async def gather(
        self, repository: Repository, root: Digest, pin: Callable[[Digest], None], *, foreign_too: bool = False
    ) -> dict[Digest, int]:
        """Fetch the objects of an image that this node lacks, and return the sizes of all of them.

        Foreign layers may be missing, unless `foreign_too`.
        Raises `NotFoundError` if no node has one of them, another `SourceError`, or `InvalidManifestError`.
        """
        sizes: dict[Digest, int] = {}
        manifests = [root]
        pin(root)
        await self._fetch(Request(repository, Kind.BLOB, root))
        for digest in manifests:
            data = await self._directory.read(digest)
            sizes[digest] = len(data)
            listed = Manifest.parse(data).parts
            parts = [each for each in listed if foreign_too or not each.foreign or self.exists(each.digest)]
            if len(sizes) + len(parts) > OBJECTS_MAX:
                raise InvalidManifestError(f"the image has more than {OBJECTS_MAX} manifests and blobs")
            for part in parts:
                pin(part.digest)
                if not self.exists(part.digest):
                    raise NotFoundError(f"the image lists {part.digest}, which no node has; push it again")
            self._directory.require(sum(each.size for each in set(parts) if each.digest not in self._directory.sizes))
            for part in parts:
                await self._fetch(Request(repository, Kind.BLOB, part.digest))
                sizes[part.digest] = self._directory.sizes.get(part.digest, -1)
                if sizes[part.digest] != part.size:
                    raise InvalidManifestError(f"{part.digest} has {sizes[part.digest]} bytes, not {part.size}")
                if part.kind is Kind.MANIFEST and part.digest not in manifests:
                    manifests.append(part.digest)
        self._directory.approve(manifests)
        return sizes

    async def commit(
        self, offer: Record, objects: Collection[Digest], is_abandoned: Callable[[], Awaitable[bool]] | None
    ) -> list[str]:
        """Push an image, whose objects are here and pinned. Returns the nodes that have the record.

        Raises `UnconfirmedError`, and what `Directory.save` raises.
        """
        async with self._offering(offer):
            # The version is chosen only now, so it would beat whatever the client pushed after it gave up.
            if is_abandoned is not None and await is_abandoned():
                raise UnconfirmedError(f"the client did not wait for a second copy; {_UNCHANGED}")
            return await self._confirmation(await self.record(offer, objects), _CHANGED)

    async def remove(self, name: Name, only: Digest | None) -> None:
        """Remove a name, unless it means another image than `only`. Raises `UnconfirmedError` and `NoSpaceError`."""
        offer = Record(name, None, pushed_at=int(self.now()))
        async with self._offering(offer):
            if only is None:
                record = await self.record(offer)
            elif (known := self.catalog.find(name, self.now())) is not None and known.digest == only:
                # This version beats that record and no later push, not even one that this node has not heard of.
                record = await self._save(replace(offer, version=known.version + 1), ())
            else:
                return
            await self._confirmation(record, _CHANGED)
        deadline = _monotonic() + self._timing.removal_s  # the client expects that the image's blobs are gone too
        while _monotonic() < deadline and self.placement().is_stale_anywhere(name):  # noqa: ASYNC110
            await asyncio.sleep(self._timing.poll_s / 2)

    async def record(self, offer: Record, objects: Collection[Digest] = ()) -> Record:
        """Give a name a new meaning without waiting for other nodes. Raises what `Directory.save` raises."""
        return await self._save(self.catalog.stamp(offer, self.now(), self.last_push_ms(offer.name)), objects)

    async def _save(self, record: Record, objects: Collection[Digest]) -> Record:
        await self._directory.save(record, objects)
        self.publish()
        return record

    @asynccontextmanager
    async def _offering(self, offer: Record) -> AsyncIterator[None]:
        """Gossip an offer until the context ends. The context begins when a second node is ready.

        A ready node has reported all that it holds, so by then this node knows the name's last confirmed push.
        """
        await self.joined.wait()
        if self._leaving:
            raise UnconfirmedError("this node is shutting down; push to another one")
        self._offers.append(offer)
        self.publish()
        try:
            await self._confirmation(offer, _UNCHANGED)
            yield
        finally:
            self._offers.remove(offer)
            self.publish()

    async def _confirmation(self, record: Record, outcome: str) -> list[str]:
        limit_s = self._timing.confirm_s + record.size / self._timing.confirm_bytes_per_s
        deadline = _monotonic() + limit_s
        while True:
            placement = self.placement()
            winner = placement.catalog.winners.get(record.name, record)
            if placement.is_confirmed(record) or (record.version and winner.order > record.order):
                return placement.holders(record)
            declined = placement.catalog.copies(record).declined
            if declined and placement.is_settled(record):
                reasons = "; ".join(f"{name}: {reason}" for name, reason in list(declined.items())[:3])
                raise NoSpaceError(f"no other node can take a copy ({reasons}); {outcome}")
            if _monotonic() > deadline:
                raise UnconfirmedError(f"no other node took a copy within {limit_s:.0f} s; {outcome}")
            await asyncio.sleep(self._timing.poll_s / 2)

    # Copies of what was pushed elsewhere.

    async def run(self, *, has_seeds: bool) -> None:
        """Do this node's duties whenever something changes, until cancelled."""
        await self._join(self._timing.joining_s if has_seeds else 0)
        seen: tuple[object, ...] = ()
        zones, zones_at, swept_at = self._zones(), _monotonic(), _monotonic()
        async with asyncio.TaskGroup() as tasks:
            while True:
                now = _monotonic()
                if now - swept_at >= self._timing.sweep_s:
                    swept_at = now
                    self._directory.sweep()
                if now - zones_at >= self._timing.members_s or self.catalog not in seen:
                    zones, zones_at = self._zones(), now
                self._declined = {record: each for record, each in self._declined.items() if each[1] > now}
                state = (self.catalog, zones, swept_at, len(self._declined), len(self._directory.records))
                if state != seen:
                    seen = state
                    await self._do_duties(tasks)
                await asyncio.sleep(self._timing.poll_s)

    async def hand_over(self, within_s: float) -> None:
        """Stop taking copies, and wait until other nodes have taken over those of this node.

        The ports keep serving meanwhile, so this time also counts towards the grace period of running pulls.
        """
        self._leaving = True
        self.publish()
        deadline = _monotonic() + within_s
        while True:
            placement = self.placement()
            waiting = [each for each in self._directory.records.values() if not placement.is_settled(each)]
            if not waiting:
                return
            if _monotonic() > deadline:
                log.warning("%d pushed images were not handed over within grace_s", len(waiting))
                return
            await asyncio.sleep(self._timing.poll_s)

    async def _join(self, within_s: float) -> None:
        deadline = _monotonic() + within_s
        while _monotonic() < deadline:
            if self.catalog.accepting - {self._node.me.name} and not self._node.gauges().owners_behind:
                break
            await asyncio.sleep(self._timing.poll_s)
        self.joined.set()

    async def _do_duties(self, tasks: asyncio.TaskGroup) -> None:
        self.publish()
        placement, held, now = self.placement(), list(self._directory.records.values()), self.now()
        duties = await in_thread_or_here(placement.duties, self._node.me.name, held, now)
        self._ready &= placement.catalog.offers.keys()
        wanted = {record.digest for record in (*duties.offers, *duties.missing)}  # an offer's copy serves its record
        self._copying = {record: task for record, task in self._copying.items() if not task.done()}
        for record in [each for each in self._copying.keys() - self._saving if each.digest not in wanted]:
            self._copying.pop(record).cancel()
        for record in [*duties.offers, *duties.missing]:
            if not any(record in each for each in (self._copying, self._ready, self._declined)):
                self._copying[record] = tasks.create_task(self._copy(record))
        try:
            for record in duties.dropped:
                await self._directory.drop(record, replaced=placement.catalog.find(record.name, now) is not None)
            await self._expire(now)
        except NoSpaceError as error:
            log.warning("a pushed image cannot be deleted: %s", error)
        self.publish()

    async def _expire(self, now: float) -> None:
        for record in list(self._directory.records.values()):
            has_objects = self._directory.has_objects(record.name)
            if has_objects and not record.is_live(now):
                await self._directory.save(record, ())  # it stays as a tombstone
            elif record.is_live(now) and not has_objects:
                await self._directory.drop(record, replaced=False)  # the clock was set back, so it is copied again

    async def _copy(self, record: Record) -> None:
        is_offer = not record.version
        objects: Collection[Digest] = ()
        try:
            with self._directory.pinned() as pin:
                if record.digest is not None and record.is_live(self.now()):
                    # The blobs of an offer are here when its record comes, so that does not wait behind repairs.
                    is_awaited = is_offer or any(offer.digest == record.digest for offer in self._ready)
                    async with asyncio.Semaphore() if is_awaited else self._repairs:
                        objects = await self.gather(record.name.repository, record.digest, pin)
                if is_offer:
                    self._ready.add(record)
                    for digest in objects:
                        self._directory.touch(digest)
                else:
                    self._saving.add(record)  # from here on it is not cancelled: a thread would go on writing
                    await self._directory.save(record, objects)
        except (SourceError, InvalidManifestError) as error:
            log.warning("this node cannot take a copy of %s: %s", record.name, error)
            self._declined[record] = str(error), _monotonic() + self._timing.decline_s
        self._saving.discard(record)
        self.publish()

    async def _fetch(self, request: Request) -> None:
        """Get a blob from a holder unless it is here. One task fetches it for all images that need it."""
        digest = request.digest
        while (other := self._fetching.get(digest)) is not None:
            await other.wait()
        if digest in self._directory.sizes:
            return None
        self._fetching[digest] = asyncio.Event()
        try:
            for _ in range(SOURCES_MAX - 1):
                tried: list[str] = []
                with suppress(UnavailableError):
                    return await self._download(request, tried)
                request = request.without(tried)
            await self._download(request, [])
        finally:
            self._fetching.pop(digest).set()

    async def _download(self, request: Request, tried: list[str]) -> None:
        content = await self._holders.open(request)
        tried.append(content.holder)
        upload = self._directory.begin(request.digest.algorithm)
        try:
            async with aclosing(content.body), aclosing(read_chunks(content.body)) as chunks:
                self._directory.require(content.descriptor.size or 0)
                await upload.append(chunks)
            await upload.commit(request.digest)
        except CorruptError as error:
            log.warning("%s has a damaged copy of a pushed blob: %s", content.holder, error)
            raise
        finally:
            await upload.abort()

    def _zones(self) -> dict[str, str]:
        members = [each for each in self._node.members() if not self._node.ranked_last(each.name)]
        return {member.name: member.zone for member in (self._node.me, *members)}


def _monotonic() -> float:
    return asyncio.get_running_loop().time()
