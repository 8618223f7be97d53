"""Confirms pushes, and keeps this node's copies as `mirror.push.placement` says. See the package's docstring."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, Final

from mirror.cluster.keys import content_key
from mirror.cluster.meaning import Origin
from mirror.content.source import Request, read_chunks
from mirror.errors import CorruptError, NotFoundError, SourceError, UnavailableError
from mirror.oci import Kind, Tag
from mirror.push.catalog import Name, Record, Report, State, object_key
from mirror.push.directory import NoSpaceError
from mirror.push.expiry import Expiry, clock_problem, kept_record
from mirror.push.manifests import OBJECTS_MAX, InvalidManifestError, Manifest
from mirror.push.placement import Placement
from mirror.push.reports import Reports

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Collection

    from gossip import Node
    from mirror.cluster.meaning import Fact
    from mirror.cluster.tags import ClusterTags
    from mirror.content.source import Source
    from mirror.oci import Digest, Repository
    from mirror.push.catalog import Catalog
    from mirror.push.directory import Directory

REPAIRS_AT_ONCE: Final = 4
"""Images that this node copies at a time. Offers are not counted, because a client waits for them."""
SOURCES_MAX: Final = 3
"""How many holders are tried for a blob that breaks off or has wrong bytes."""
SILENT_RETRIES: Final = 2
"""How often a download is tried again before the node declines. A node that has just joined is not yet known to all."""
RETRIES_PER_S_MAX: Final = 10
"""Limits the retries of a full node that has declined many images."""
NAMES_PER_STEP: Final = 100
"""How many names are reviewed before the event loop gets a turn."""
_UNCHANGED: Final = "nothing was changed"
_CHANGED: Final = "the name has changed, but only this node is known to have it"

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Timing:
    """All durations of replication, in seconds."""

    poll_s: float = 0.1
    """How often the gossiped reports are checked for changes. A push waits for about four such checks."""
    members_s: float = 2.0
    """How often the members, the images in use and the expiry dates are checked, and the known names are saved."""
    sweep_s: float = 30.0
    """How often unused blobs are deleted, and a source for lost images is looked for."""
    retry_s: float = 0.25
    decline_s: float = 30.0
    """The first and the longest pause after a failed copy."""
    emptying_s: float = 10.0
    """How long a node that stops keeping copies waits before it deletes any. It has to exceed the delay of gossip:
    nodes that are drained at the same moment must not count on each other."""
    confirm_s: float = 60.0
    """How long a push waits for a second copy, plus one second for each `confirm_bytes_per_s`."""
    confirm_bytes_per_s: int = 2_000_000
    removal_s: float = 2.0
    """How long a removal waits until all holders have deleted the image."""
    joining_s: float = 5.0
    """How long a node that has met nobody yet waits before it trusts its own records."""


class UnconfirmedError(UnavailableError):
    """No second node took the image in time. The message says whether the name has changed."""


class MovedError(Exception):
    """A push was to replace a certain image, and the name means another one. Nothing was changed."""


@dataclass(slots=True)
class _Copy:
    """This node's attempts to take a copy of a record or an offer."""

    task: asyncio.Task[None] | None = None
    declined: str = ""
    is_ready: bool = False
    is_saving: bool = False


class Replicator:
    """This node's part. `now` returns Unix time.

    `holders` is the source of the blobs in other nodes' push directories, and `runtimes` that of all nodes' stores.
    Without `keeps_copies` the node accepts pushes, and has an image only until other nodes hold it.
    """

    def __init__(
        self,
        node: Node,
        tags: ClusterTags,
        directory: Directory,
        holders: Source,
        *,
        runtimes: Source | None = None,
        keeps_copies: bool = True,
        timing: Timing | None = None,
        now: Callable[[], float] = time.time,
    ) -> None:
        self.now = now
        self._node = node
        self._tags = tags
        self._directory = directory
        self._holders = holders
        self._runtimes = runtimes
        self._keeps_copies = keeps_copies
        self._timing = timing or Timing()
        self._reports = Reports(node, directory)
        self._expiry = Expiry(node)
        self._leaving = False
        self._kept_copies_at = _monotonic()
        self._offers: list[Record] = []
        self._copies: dict[Name, dict[Record, _Copy]] = {}
        self._lost: dict[Name, Record] = {}  # the winners that no running node holds
        self._due: dict[Name, Record] = {}  # the images that have expired by this node's clock
        self._votes: dict[Name, Record] = {}
        self._pending: dict[Name, None] = {}  # the names to review
        self._postponed: dict[Name, None] = {}  # the same, at the next sweep
        self._saved_revision = 0
        self._fetching: dict[Digest, asyncio.Event] = {}
        self._replacing = asyncio.Lock()
        self._repairs = asyncio.Semaphore(REPAIRS_AT_ONCE)
        self.joined = asyncio.Event()
        """Set when this node has heard the records of the others, or has waited long enough."""

    @property
    def catalog(self) -> Catalog:
        """What all nodes say now, and what this node remembers."""
        return self._reports.catalog

    def placement(self) -> Placement:
        """The rules, applied to what is known now."""
        return Placement(self.catalog, self._zones())

    def exists(self, digest: Digest, kind: Kind = Kind.BLOB) -> bool:
        """Whether this node or another one that is up has a pushed object."""
        here = self._directory.sizes if kind is Kind.BLOB else self._directory.manifests
        return digest in here or bool(self._node.holders(object_key(digest, kind), 1))

    def is_in_use(self, record: Record) -> bool:
        """Whether a container of the cluster uses an image."""
        return self._expiry.is_in_use(self._digests(record))

    def last_push_ms(self, name: Name) -> int:
        """The version of a tag's newest image, by the nodes that pulled it; 0 if they know of none or of a removal."""
        answer = self._last_answer(name)
        return answer.at_ms if answer is not None and answer.digest is not None else 0

    async def load(self) -> None:
        """Read the directory, and report this node's copies."""
        before, catalog = self._directory.problem, self.catalog
        for record in await self._directory.load():
            catalog.remember(record)
        if self._directory.problem and self._directory.problem != before:
            log.warning("this node cannot store pushed images: %s", self._directory.problem)
        self._publish_changes()
        self._publish_acceptance()

    def _last_answer(self, name: Name) -> Fact | None:
        if not isinstance(name.reference, Tag):
            return None
        answer = self._tags.known(name.repository, name.reference, self.now()).answer
        return answer if answer is not None and answer.origin is Origin.PUSH else None

    def _digests(self, record: Record) -> Collection[Digest]:
        """What a container may name: the root, or a manifest below it, which only a holder knows."""
        if self._directory.records.get(record.name) == record:
            return self._directory.objects(record.name)
        return [record.digest] if record.digest else []

    # This node's reports.

    def _publish(self, name: Name) -> None:
        me = self._node.me.name
        reports = [Report(State.OFFERS, me, offer) for offer in self._offers if offer.name == name]
        for record, copy in self._copies.get(name, {}).items():
            if copy.is_ready or copy.declined:
                reports.append(Report(State.READY if copy.is_ready else State.DECLINES, me, record, copy.declined))
        for state, member, records in (
            (State.HOLDS, me, self._directory.records),
            (State.KNOWS, "", self._lost),
            (State.EXPIRES, me, self._votes),
        ):
            reports += [Report(state, member, records[name])] if name in records else []
        self._reports.publish(name, reports)

    def _publish_changes(self) -> None:
        changed, self._directory.changed = self._directory.changed, {}
        self._pending |= changed
        for name in changed:
            self._publish(name)

    def _publish_acceptance(self) -> None:
        is_willing = self._keeps_copies and self._directory.bytes_max > 0 and not self._directory.is_draining
        if is_willing or self._leaving:  # a node that only restarts keeps what it has
            self._kept_copies_at = _monotonic()
        is_full = self._reports.is_index_full and self.joined.is_set()
        self._reports.accept(is_willing and not self._leaving and not is_full)

    # A push to this node.

    async def gather(
        self,
        repository: Repository,
        root: Digest,
        pin: Callable[[Digest], None],
        *,
        foreign_too: bool = False,
        partial: bool = False,
        from_runtimes: bool = False,
    ) -> dict[Digest, int]:
        """Fetch the objects of an image that this node lacks, and return the sizes of all of them.

        Foreign layers may be missing, unless `foreign_too`. The manifests that an index lists may be missing if
        `partial`. `from_runtimes` is for repairs only: a push must not reach what was never pushed.
        Raises `NotFoundError` if no node has one of them, another `SourceError`, or `InvalidManifestError`.
        """

        def exists(digest: Digest, kind: Kind = Kind.BLOB) -> bool:
            return self.exists(digest, kind) or (from_runtimes and self._is_in_a_runtime(digest))

        sizes: dict[Digest, int] = {}
        manifests = [root]
        pin(root)
        await self._fetch(Request(repository, Kind.BLOB, root), from_runtimes)
        for digest in manifests:
            data = await self._directory.read(digest)
            sizes[digest] = len(data)
            listed = Manifest.parse(data).parts
            parts = [each for each in listed if foreign_too or not each.foreign or self.exists(each.digest)]
            parts = [each for each in parts if not partial or each.kind is Kind.BLOB or exists(each.digest, each.kind)]
            if len(sizes) + len(parts) > OBJECTS_MAX:
                raise InvalidManifestError(f"the image has more than {OBJECTS_MAX} manifests and blobs")
            for part in parts:
                pin(part.digest)
                if not exists(part.digest):
                    raise NotFoundError(f"the image lists {part.digest}, which no node has; push it again")
            self._directory.require(sum(each.size for each in set(parts) if each.digest not in self._directory.sizes))
            for part in parts:
                await self._fetch(Request(repository, Kind.BLOB, part.digest), from_runtimes)
                sizes[part.digest] = self._directory.sizes.get(part.digest, -1)
                if sizes[part.digest] != part.size:
                    raise InvalidManifestError(f"{part.digest} has {sizes[part.digest]} bytes, not {part.size}")
                if part.kind is Kind.MANIFEST and part.digest not in manifests:
                    manifests.append(part.digest)
        self._directory.approve(manifests)
        return sizes

    async def commit(
        self,
        offer: Record,
        objects: Collection[Digest],
        is_abandoned: Callable[[], Awaitable[bool]] | None,
        renews: Record | None = None,
        replaces: str | None = None,
    ) -> list[str]:
        """Push an image, whose objects are here and pinned. Returns the nodes that have the record.

        A push that `renews` a record changes nothing, and returns no nodes, if the name has another record by then.
        `replaces` is the digest that the name has to mean until now, or "" for a new name. Raises `MovedError`,
        `UnconfirmedError`, and what `Directory.save` raises.
        """
        async with self._offering(offer):
            # The version is chosen only now, so it would beat whatever the client pushed after it gave up.
            if is_abandoned is not None and await is_abandoned():
                raise UnconfirmedError(f"the client did not wait for a second copy; {_UNCHANGED}")
            if replaces is not None:
                async with self._replacing:
                    known = self.catalog.find(offer.name)
                    if replaces != (str(known.digest) if known else ""):
                        raise MovedError(f"another client has changed {offer.name} meanwhile; try again")
                    record = await self.record(offer, objects)
            elif renews is None:
                record = await self.record(offer, objects)
            elif self.catalog.winners.get(offer.name) == renews:
                record = await self._save(replace(offer, version=renews.version + 1), objects)
            else:
                return []
            return await self._confirmation(record, _CHANGED)

    async def remove(self, name: Name, only: Digest | None) -> None:
        """Remove a name, unless it means another image than `only`. Raises `UnconfirmedError` and `NoSpaceError`."""
        offer = Record(name, None, pushed_at=int(self.now()))
        async with self._offering(offer):
            if only is None:
                record = await self.record(offer)
            elif (known := self.catalog.find(name)) is not None and known.digest == only:
                # This version beats that record and its renewal, but no later push, even one that is still unknown.
                record = await self._save(replace(offer, version=known.version + 2), ())
            else:
                return
            await self._confirmation(record, _CHANGED)
        deadline = _monotonic() + self._timing.removal_s  # the client expects that the image's blobs are gone too
        while _monotonic() < deadline and self.placement().is_stale_anywhere(name):  # noqa: ASYNC110
            await asyncio.sleep(self._timing.poll_s / 2)

    async def record(self, offer: Record, objects: Collection[Digest] = ()) -> Record:
        """Give a name a new meaning without waiting for other nodes. Raises what `Directory.save` raises."""
        answer = self._last_answer(offer.name)
        return await self._save(self.catalog.stamp(offer, self.now(), answer.at_ms if answer else 0), objects)

    async def _save(self, record: Record, objects: Collection[Digest]) -> Record:
        await self._directory.save(record, objects)
        self._publish_changes()
        await self._keep_used()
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
        self._publish(offer.name)
        try:
            await self._confirmation(offer, _UNCHANGED)
            yield
        finally:
            self._offers.remove(offer)
            self._publish(offer.name)

    async def _confirmation(self, record: Record, outcome: str) -> list[str]:
        limit_s = self._timing.confirm_s + record.size / self._timing.confirm_bytes_per_s
        deadline = _monotonic() + limit_s
        while True:
            placement = self.placement()
            winner = placement.catalog.winners.get(record.name, record)
            if placement.is_confirmed(record) or (record.version and winner.order > record.order):
                return placement.keepers(record)
            declined = placement.catalog.copies(record).declined
            reasons = "; ".join(f"{name}: {reason}" for name, reason in sorted(declined.items())[:3])
            if declined and placement.is_settled(record):
                raise NoSpaceError(f"no other node can take a copy ({reasons}); {outcome}")
            if _monotonic() > deadline:
                reasons = reasons and f" ({reasons})"
                raise UnconfirmedError(f"no other node took a copy within {limit_s:.0f} s{reasons}; {outcome}")
            await asyncio.sleep(self._timing.poll_s / 2)

    # Leaving.

    async def drain(self, *, undo: bool = False) -> None:
        """Stop keeping copies, or begin again. Other nodes take over, and this node deletes what they have."""
        await self.joined.wait()
        await self._directory.set_draining(not undo)
        self._publish_acceptance()

    @property
    def empties(self) -> bool:
        """Whether this node keeps no copies, and has said so for long enough that no other node counts on it."""
        return _monotonic() - self._kept_copies_at >= self._timing.emptying_s

    def left_behind(self) -> list[Record]:
        """This node's records of which the other nodes have too few copies."""
        placement = self.placement()
        return [each for each in self._directory.records.values() if not placement.is_handed_over(each)]

    async def hand_over(self, within_s: float) -> None:
        """Stop taking copies, and wait until other nodes have taken over those of this node.

        The ports keep serving meanwhile, so this time also counts towards the grace period of running pulls.
        """
        self._leaving = True
        self._publish_acceptance()
        await self._save_names()
        me, deadline = self._node.me.name, _monotonic() + within_s
        while (waiting := self.left_behind()) and _monotonic() < deadline:
            placement = self.placement()
            is_last_copy = any(each.digest and placement.holders(each) == [me] for each in waiting)
            if placement.is_alone(me) and not (is_last_copy and self._node.members()):
                break  # nobody can take over: the whole cluster stops, or this node is all of it
            await asyncio.sleep(self._timing.poll_s * (1 + len(self._directory.records) / 500))
        placement = self.placement()
        for record in (each for each in waiting if each.digest):
            declined = sorted(placement.catalog.copies(record).declined.items())[:3]
            log.warning(
                "%s was not handed over, and has %d copies on nodes that stay%s",
                record.name,
                len(placement.keepers(record)),
                "".join(f"; {name}: {reason}" for name, reason in declined),
            )

    # Keeping the copies in order.

    async def run(self, *, has_seeds: bool, has_met: bool = False) -> None:
        """Do this node's duties until cancelled. `has_met` says whether it knew other members before its start."""
        await self._join(self._timing.joining_s if has_seeds or has_met else 0)
        self._expiry.start(self.now(), _monotonic(), has_met=has_met)
        seen: tuple[object, ...] = ()
        checked_at = swept_at = -math.inf
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_names())
            while True:
                now, catalog = _monotonic(), self.catalog
                if now - swept_at >= self._timing.sweep_s:
                    swept_at = now
                    self._sweep()
                self._publish_changes()
                self._publish_acceptance()
                is_time = now - checked_at >= self._timing.members_s
                if is_time or catalog.changed or self._pending:
                    zones = self._zones()
                    if seen != (seen := (zones, dict(catalog.accepting), self.empties)):
                        self._pending |= dict.fromkeys(catalog.names())
                    if is_time:
                        checked_at = now
                        await self._check(Placement(catalog, zones))
                    await self._review_some(Placement(catalog, zones), tasks)
                await asyncio.sleep(self._timing.poll_s / (20 if self._pending else 1))

    async def _join(self, within_s: float) -> None:
        deadline = _monotonic() + within_s
        while _monotonic() < deadline:
            if self.catalog.accepting.keys() - {self._node.me.name} and not self._node.gauges().owners_behind:
                break
            await asyncio.sleep(self._timing.poll_s)
        self.joined.set()

    def _sweep(self) -> None:
        self._directory.sweep()
        self._reports.retry()
        self.catalog.age(self.now())
        self._pending |= self._postponed | dict.fromkeys(self._lost)
        self._postponed = {}

    async def _keep_names(self) -> None:
        while True:
            await asyncio.sleep(self._timing.members_s)
            await (self.load() if self._directory.problem else self._save_names())

    async def _save_names(self) -> None:
        catalog = self.catalog
        if (revision := catalog.revision) != self._saved_revision:
            with suppress(NoSpaceError):  # it is tried again, and the other nodes remember the names too
                await self._directory.save_names(list(catalog.winners.values()))
                self._saved_revision = revision

    async def _check(self, placement: Placement) -> None:
        """Look at what changes without a report: the clock, and the images in use."""
        expiry, now = self._expiry, self.now()
        expiry.observe(now, _monotonic(), is_alone=placement.is_alone(self._node.me.name))
        ended = (each for each in placement.catalog.winners.values() if each.digest and 0 < each.expires_at <= now)
        before, self._due = self._due, {each.name: each for each in ended if expiry.is_due(each, self._digests(each))}
        self._pending |= dict.fromkeys([*before, *self._due])
        await self._keep_used()

    async def _keep_used(self) -> None:
        """Give the replaced images that containers use a record of their own."""
        for record, objects in list(self._directory.replaced.items()):
            if not self._expiry.was_used(objects) or self._directory.replaced.pop(record, None) is None:
                continue
            kept, catalog = kept_record(record), self.catalog
            known = catalog.winners.get(kept.name)
            is_listed = any(each.digest == record.digest for each in catalog.in_repository(record.name.repository))
            if is_listed or (known is not None and known.order >= kept.order):
                continue
            with self._directory.pinned() as pin:
                for digest in objects:
                    pin(digest)
                try:
                    await self._directory.save(kept, objects)
                    log.info("%s was replaced; %s stays while containers use it", record.name, kept.name)
                except SourceError as error:
                    log.warning("containers use %s, but this node cannot keep it: %s", kept.name, error)
            self._publish_changes()

    async def _review_some(self, placement: Placement, tasks: asyncio.TaskGroup) -> None:
        catalog = placement.catalog
        changed, catalog.changed = catalog.changed, {}
        self._pending |= changed
        awaited = [name for name in changed if catalog.offers(name)]  # a client waits for these
        for name in dict.fromkeys([*awaited, *islice(self._pending, NAMES_PER_STEP)]):
            self._pending.pop(name, None)
            try:
                await self._review(name, placement, tasks)
            except NoSpaceError as error:
                log.warning("%s cannot be deleted from this node: %s", name, error)
                self._postponed[name] = None
            self._publish(name)

    async def _review(self, name: Name, placement: Placement, tasks: asyncio.TaskGroup) -> None:
        """Do this node's duties for one name."""
        me, catalog = self._node.me.name, placement.catalog
        winner, held = catalog.winners.get(name), self._directory.records.get(name)
        wanted = [each for each in catalog.offers(name) if placement.is_offered_to(me, each)]
        self._lost.pop(name, None)
        self._votes.pop(name, None)
        if winner is not None and not catalog.is_forgotten(winner):
            if not placement.holders(winner):
                self._lost[name] = winner
            has_source = name not in self._lost or winner.digest is None or self._is_anywhere(winner.digest)
            if held != winner and has_source and placement.should_take(me, winner):
                wanted.append(winner)
            if self._due.get(name) == winner and placement.votes(me, winner):
                self._votes[name] = winner
        self._copy_only(name, wanted, catalog.offers(name), tasks)
        if winner is None:
            return
        if name in self._votes and self._expiry.is_agreed(placement.voters(winner), me):
            await self._save(Record(name, None, pushed_at=int(self.now()), version=winner.version + 1), ())
            log.info("%s has expired, and no container uses it; it is removed", name)
        elif held is not None and placement.should_drop(me, held, empties=self.empties):
            await self._directory.drop(held, winner, at_once=held == winner and self.empties)
            await self._keep_used()
        elif (broken := self._directory.broken.get(name, winner)) != winner:
            await self._directory.drop(broken, winner)

    # Taking a copy.

    def _copy_only(self, name: Name, wanted: list[Record], offers: list[Record], tasks: asyncio.TaskGroup) -> None:
        """Start the copies of a name that are wanted, and end the others."""
        copies, digests = self._copies.pop(name, {}), {each.digest for each in wanted}
        offered = {each.digest for each in copies if not each.version}
        for record, copy in list(copies.items()):
            assert copy.task is not None
            if copy.task.done():
                stays = copy.is_ready and record in offers
            else:  # the download for an offer serves its record too
                stays = copy.is_saving or record in wanted or (record.digest in digests and not copy.declined)
            if not stays:
                del copies[record]
                copy.task.cancel()
        for record in wanted:
            if record not in copies:
                copy = copies[record] = _Copy()
                # The blobs of an offer are here when its record comes, so that does not wait behind repairs.
                is_awaited = not record.version or record.digest in offered
                copy.task = tasks.create_task(self._copy(record, copy, is_awaited=is_awaited))
        if copies:
            self._copies[name] = copies

    async def _copy(self, record: Record, copy: _Copy, *, is_awaited: bool) -> None:
        """Try until the copy is made, or cancelled. A node goes on trying after it has declined."""
        if not record.version and (problem := clock_problem(record, self.now())):
            self._decline(record, copy, problem)
            await asyncio.Event().wait()
        failures = 0
        while True:
            try:
                async with asyncio.Semaphore() if is_awaited or record.digest is None else self._repairs:
                    await self._take(record, copy)
                break
            except (SourceError, InvalidManifestError) as error:
                copy.is_saving, failures = False, failures + 1
                if not copy.declined and (failures > SILENT_RETRIES or isinstance(error, NoSpaceError)):
                    self._decline(record, copy, str(error))
            self._pending[record.name] = None
            longest_s = max(self._timing.decline_s, len(self._copies) / RETRIES_PER_S_MAX)
            await asyncio.sleep(min(self._timing.retry_s * 2 ** min(failures - 1, 12), longest_s))
        copy.declined = ""
        self._pending[record.name] = None
        self._publish(record.name)

    def _decline(self, record: Record, copy: _Copy, reason: str) -> None:
        log.warning("this node cannot take a copy of %s: %s", record.name, reason)
        copy.declined = reason
        self._publish(record.name)

    async def _take(self, record: Record, copy: _Copy) -> None:
        if self._directory.problem:
            raise NoSpaceError(self._directory.problem)
        with self._directory.pinned() as pin:
            objects = await self._gather_all(record, pin)
            if record.version:
                copy.is_saving = True  # from here on it is not cancelled: a thread would go on writing
                await self._save(record, objects)
            else:
                copy.is_ready = True
                for digest in objects:
                    self._directory.touch(digest)

    async def _gather_all(self, record: Record, pin: Callable[[Digest], None]) -> Collection[Digest]:
        """The objects of a record, from its holders, or else from the nodes that have pulled the image."""
        if record.digest is None:
            return ()
        repository, root = record.name.repository, record.digest
        may_repair = bool(record.version) and self._is_in_a_runtime(root)
        for from_runtimes in (False, True) if may_repair else (False,):
            with suppress(*(NotFoundError, UnavailableError) if may_repair and not from_runtimes else ()):
                sizes = await self.gather(repository, root, pin, partial=True, from_runtimes=from_runtimes)
                if sum(sizes.values()) >= record.size:
                    return sizes
        raise NotFoundError("no running node has all platforms of the image; push it again")

    def _is_anywhere(self, digest: Digest) -> bool:
        return self.exists(digest) or self._is_in_a_runtime(digest)

    def _is_in_a_runtime(self, digest: Digest) -> bool:
        key = content_key(digest)
        return self._runtimes is not None and (self._node.holds(key) or bool(self._node.holders(key, 1)))

    async def _fetch(self, request: Request, from_runtimes: bool) -> None:
        """Get a blob from another node unless it is here. One task fetches it for all images that need it."""
        digest = request.digest
        while (other := self._fetching.get(digest)) is not None:
            await other.wait()
        if digest in self._directory.sizes:
            return None
        source = self._runtimes if from_runtimes and self._runtimes and self._is_in_a_runtime(digest) else self._holders
        self._fetching[digest] = asyncio.Event()
        try:
            for _ in range(SOURCES_MAX - 1):
                tried: list[str] = []
                with suppress(UnavailableError):
                    return await self._download(request, source, tried)
                request = request.without(tried)
            await self._download(request, source, [])
        finally:
            self._fetching.pop(digest).set()

    async def _download(self, request: Request, source: Source, tried: list[str]) -> None:
        content = await source.open(request)
        tried.append(content.holder)
        upload = self._directory.begin(request.digest.algorithm)
        try:
            async with aclosing(content.body), aclosing(read_chunks(content.body)) as chunks:
                self._directory.require(content.descriptor.size or 0)
                await upload.append(chunks)
            await upload.commit(request.digest)
        except CorruptError as error:
            log.warning("%s has a damaged copy of a pushed blob: %s", content.holder or "this node", error)
            raise
        finally:
            await upload.abort()

    def _zones(self) -> dict[str, str]:
        members = [each for each in self._node.members() if not self._node.ranked_last(each.name)]
        return {member.name: member.zone for member in (self._node.me, *members)}


def _monotonic() -> float:
    return asyncio.get_running_loop().time()
