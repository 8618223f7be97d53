"""Commits a push or a removal, once enough nodes are ready to store it.

A *record* maps a name to an image's digest, and the record with the highest version wins. A removal writes a
*tombstone*, which is a record without a digest. A node *keeps copies* if it is willing to store pushed images.

Something is *confirmed* when enough such nodes have it. Usually that means two, in different zones if possible
(`Placement.is_confirmed`). A commit waits for two confirmations:

1. This node gossips an *offer*: a record without a version, which changes no name. The nodes that are chosen to store
   the image copy its objects, and report that they are *ready*. That confirms the offer.
2. This node gives the record a version and saves it. The ready nodes save it too, which confirms the record. The client
   then gets its response.

`mirror.push` describes the whole push.
"""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError
from mirror.core.oci import Digest, Tag
from mirror.p2p.cluster.tag_precedence import Fact, Origin
from mirror.push.catalog import Name, Record, Report, ReportKind
from mirror.push.files import NoSpaceError
from mirror.push.lifetimes import subject_of
from mirror.push.timing import Timing, monotonic

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Collection

    from mirror.p2p.cluster.tags import ClusterTags
    from mirror.push.directory import Directory
    from mirror.push.handover import Handover
    from mirror.push.reports import Reports

OFFERS_PER_STEP: Final = 32
"""Makes the requests that wait for a confirmation poll less often under load (`Commits._pause`).

The interval doubles at this many names in progress, triples at twice as many, and so on.
"""
_UNCHANGED: Final = "nothing was changed"
_CHANGED: Final = "the name has changed, but only this node is known to have it"


class UnconfirmedError(UnavailableError):
    """A push or a removal was not confirmed. The name is unchanged, unless the message says otherwise."""


class MovedError(Exception):
    """A push was meant to replace a certain image, but the name now has another one.

    The push did not change the name.
    """


class Commits:
    """The pushes and removals that clients send to this node. `now` returns Unix time."""

    def __init__(
        self,
        reports: Reports,
        directory: Directory,
        tags: ClusterTags,
        handover: Handover,
        *,
        timing: Timing,
        now: Callable[[], float],
    ) -> None:
        self._reports = reports
        self._directory = directory
        self._tags = tags
        self._handover = handover
        self._timing = timing
        self._now = now
        self._offers: dict[Name, list[Record]] = {}
        self._replacing = asyncio.Lock()

    async def admit(self) -> None:
        """Raise `NoSpaceError` if no node could confirm a push, so that the client does not upload for nothing."""
        await self._reports.joined.wait()
        if self._handover.awaits_members:  # they may join during the upload; if not, the manifest is refused at once
            return
        if reason := self._handover.why_no_node_stores(self._reports.placement()):
            raise NoSpaceError(reason)

    def last_push_ms(self, name: Name) -> int:
        """Return the version of a tag's newest push, according to the gossiped tag facts (`mirror.p2p.cluster.tags`).

        Returns 0 if no push is known or if the tag was removed.
        """
        answer = self._last_push_fact(name)
        return answer.at_ms if answer is not None and answer.digest is not None else 0

    async def commit(
        self,
        offer: Record,
        objects: Collection[Digest],
        is_abandoned: Callable[[], Awaitable[bool]] | None,
        renews: Record | None = None,
        replaces: str | None = None,
    ) -> list[str]:
        """Commit the push of an image, whose `objects` are on this node and protected from deletion.

        Return the nodes that have the record and keep copies. If a newer record of the name wins in the meantime, the
        call returns without waiting for the confirmation, and the list may be short.

        `is_abandoned` returns whether the client has disconnected. If it has, the push is not committed.

        There are three kinds of push. The conditions are checked once the offer is confirmed.

        - Without `replaces` and `renews`, the name gets the image whatever it had before.
        - With `replaces`, the name must have that digest, or must not exist if `replaces` is "". Otherwise `MovedError`
          is raised. `renews` is ignored.
        - With `renews`, the push restarts the expiry of that record. If the name has another record, the name stays
          unchanged and the result is empty.

        Raises `MovedError`, `UnconfirmedError`, and what `Directory.save` raises.
        """
        async with self._offering(offer):
            # Do not commit if the client has given up. It may have pushed another image to the name since then. This
            # push gets its version only now, so it would beat that later push.
            if is_abandoned is not None and await is_abandoned():
                raise UnconfirmedError(f"the client did not wait for a second copy; {_UNCHANGED}")
            if replaces is not None:
                async with self._replacing:
                    known = self._reports.catalog.find(offer.name)
                    if replaces != (str(known.digest) if known else ""):
                        raise MovedError(f"another client has changed {offer.name} meanwhile; try again")
                    record = await self.record(offer, objects)
            elif renews is None:
                record = await self.record(offer, objects)
            elif self._reports.catalog.winners.get(offer.name) == renews:
                # One version higher: the renewal beats the record, but no later push (`VERSION_STEP`).
                record = await self._save(replace(offer, version=renews.version + 1), objects)
            else:
                return []
            return await self._confirmation(record, _CHANGED)

    async def remove(self, name: Name, only: Digest | None, after: int = 0) -> None:
        """Remove a name, and wait until the removal is confirmed. Raises `UnconfirmedError` and `NoSpaceError`.

        - Without `only`, the name is removed whatever its digest. The tombstone gets a version higher than `after`.
        - With `only`, the name is removed only if it has that digest. A later push beats this tombstone (see `end`).
        """
        offer = Record(name, None, pushed_at=int(self._now()))
        async with self._offering(offer):
            if only is None:
                record = await self.record(offer, after=after)
            elif (known := self._reports.catalog.find(name)) is not None and known.digest == only:
                record = await self.end(known)
            else:
                return
            await self._confirmation(record, _CHANGED)
        deadline = monotonic() + self._timing.removal_s  # the client expects that the image's blobs are gone too
        while monotonic() < deadline and self._reports.placement().is_stale_anywhere(name):
            await self._pause()

    async def record(self, offer: Record, objects: Collection[Digest] = (), after: int = 0) -> Record:
        """Save a new record for a name without waiting for other nodes. Raises what `Directory.save` raises.

        The new version is higher than `after` and than the name's last known push or removal. It is also higher than
        the records that name the image, or its subject, by digest, so that an earlier removal of those does not apply.
        """
        answer = self._last_push_fact(offer.name)
        digests = (Name(offer.name.repository, each) for each in (offer.digest, subject_of(offer)) if each)
        related = [each.version for each in map(self._reports.catalog.winners.get, digests) if each]
        after = max(after, answer.at_ms if answer else 0, *related)
        return await self._save(self._reports.catalog.stamp(offer, self._now(), after), objects)

    async def end(self, record: Record) -> Record:
        """Save a tombstone for exactly this record.

        Its version is the record's plus 2. That beats a renewal, which adds 1. It loses to a later push, which adds at
        least `VERSION_STEP`, even if this node does not know that push yet.
        """
        return await self._save(Record(record.name, None, pushed_at=int(self._now()), version=record.version + 2), ())

    async def _save(self, record: Record, objects: Collection[Digest]) -> Record:
        await self._directory.save(record, objects)
        return record

    @asynccontextmanager
    async def _offering(self, offer: Record) -> AsyncIterator[None]:
        """Gossip an offer until the context ends. The context is entered once the offer is confirmed.

        A node that reports that it is ready has also reported all records that it holds. So inside the context, this
        node knows the name's last confirmed push, and can choose a higher version.
        """
        await self._reports.joined.wait()
        if self._handover.is_leaving:
            raise UnconfirmedError("this node is shutting down; push to another one")
        self._offers.setdefault(offer.name, []).append(offer)
        self._publish(offer.name)
        try:
            await self._confirmation(offer, _UNCHANGED)
            yield
        finally:
            self._offers[offer.name].remove(offer)
            self._publish(offer.name)

    async def _pause(self) -> None:
        """Sleep until the next poll. All waiting requests wake at the same moment, so they share one catalog update."""
        step_s = self._timing.poll_s / 2 * (1 + len(self._offers) // OFFERS_PER_STEP)
        await asyncio.sleep((round(monotonic() / step_s) + 1) * step_s - monotonic())

    def _publish(self, name: Name) -> None:
        """Gossip this node's current offers for a name, and forget the name if there are none."""
        offers = self._offers[name] or self._offers.pop(name)
        self._reports.publish(name, "offers", [Report(ReportKind.OFFERS, self._reports.me, each) for each in offers])

    async def _confirmation(self, record: Record, outcome: str) -> list[str]:
        """Wait until a record or an offer is confirmed or superseded, and return its holders that keep copies.

        Raises `NoSpaceError` if no further node can take a copy, and `UnconfirmedError` after a timeout. `outcome` is
        appended to the error's message, and says whether the name has changed.
        """
        limit_s = self._timing.confirm_s + record.size / self._timing.confirm_bytes_per_s
        deadline = monotonic() + limit_s
        while True:
            placement = self._reports.placement()
            winner = placement.catalog.winners.get(record.name, record)
            # An offer has no version yet, so no record supersedes it.
            if placement.is_confirmed(record) or (record.version and winner.order > record.order):
                return placement.keepers(record)
            if reason := self._handover.why_no_node_stores(placement):
                raise NoSpaceError(f"{reason}; {outcome}")
            declined = placement.catalog.copies(record).declined
            reasons = "; ".join(f"{name}: {reason}" for name, reason in sorted(declined.items())[:3])
            if declined and placement.is_settled(record):
                raise NoSpaceError(f"no other node can take a copy ({reasons}); {outcome}")
            if monotonic() > deadline:
                reasons = reasons and f" ({reasons})"
                raise UnconfirmedError(f"no other node took a copy within {limit_s:.0f} s{reasons}; {outcome}")
            await self._pause()

    def _last_push_fact(self, name: Name) -> Fact | None:
        """Return what the cluster's tag index says about a tag, if that comes from a push or a removal."""
        if not isinstance(name.reference, Tag):
            return None
        answer = self._tags.known(name.repository, name.reference, self._now()).answer
        return answer if answer is not None and answer.origin is Origin.PUSH else None
