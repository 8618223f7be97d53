"""Keeps what is known about a tag with the images that it pointed to, and publishes it from there.

A node notes the facts about a tag on each such image in its store, also on a copy that it fetched by digest. The notes
survive a restart, and the loss of the node that asked the registry. An outdated image gets the *newest* answer as its
note, so the cluster knows that an image is outdated for as long as it could serve that image.

A node that was away can return with an outdated note after the newer answer has left the cluster: agents of 0.1.0
keep no notes. So every agent also remembers the registry's newest answer for each tag, and repeats it in that case.

Notes and gossip elements have the same form (`mirror.p2p.cluster.keys.fact_key`). All work follows from a change: an
event of the store, or a new element in a tag's group.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, TypeVar

from mirror.core.errors import UnavailableError
from mirror.core.threads import in_thread_or_here
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.keys import (
    TagElement,
    TagFact,
    content_key,
    fact_key,
    incomplete_key,
    is_tag_group,
    parse_fact,
    tag_group,
    tag_of,
)
from mirror.p2p.cluster.tag_precedence import Fact, Origin, decide, recall
from mirror.stores import ContentAdded, ContentRemoved, TagSet
from mirror.stores.inventory import Inventory, take_inventory

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable
    from typing import NoReturn

    from gossip import Node
    from mirror.core.oci import Digest
    from mirror.p2p.cluster.advertisement_limit import Advertised
    from mirror.p2p.cluster.tags import ClusterTags
    from mirror.stores import StoreEvent
    from mirror.stores.notes import Notebook

T = TypeVar("T")
log = logging.getLogger("mirror.tags")

INTERVAL_S: Final = 1.0
"""How often new facts from other nodes are noted."""
RETRY_S: Final = 10.0
"""How long to wait after the store could not write notes."""
RENEWAL_S: Final = 3600
"""A note gets the later date of an unchanged answer this rarely, because each holder then sends a message."""
STEP_ITEMS: Final = 64
"""Tags or images that are handled in one turn of the event loop."""
TAGS_PER_IMAGE_MAX: Final = 256
"""Beyond this an image loses the note that was changed longest ago."""
ANSWERS_KEPT: Final = 4096
"""Beyond this the agent forgets the answers for tags of which the cluster knows nothing any more."""


@dataclass(slots=True)
class _Image:
    """A root manifest in the store that a tag points to, or pointed to."""

    notes: dict[bytes, tuple[Fact, ...]] = field(default_factory=dict)
    """By tag. An empty tuple is a tag that has yet to be looked at."""
    saved: int = hash(())
    """The hash of the lines that the store has."""
    inventory: Inventory | None = None

    def lines(self) -> tuple[str, ...]:
        return tuple(fact_key(group, fact).decode() for group, facts in self.notes.items() for fact in facts)


class TagNotes:
    """The tags of this node's store. It owns their elements in `advertised`, and calls `publish` to send changes."""

    def __init__(
        self,
        node: Node,
        tags: ClusterTags,
        store: Notebook,
        advertised: Advertised,
        *,
        publish: Callable[[], Awaitable[None]],
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._node = node
        self._tags = tags
        self._store = store
        self._advertised = advertised
        self._publish = publish
        self._clock = clock
        self._started_ms = int(clock() * 1000)
        self._loaded = False
        self._names: dict[bytes, TagElement] = {}  # what the store calls its images
        self._images: dict[Digest, _Image] = {}
        self._images_of: dict[bytes, list[Digest]] = {}  # by tag
        self._part_of: dict[bytes, list[Digest]] = {}  # by content key
        self._awaited: defaultdict[bytes, list[bytes]] = defaultdict(list)  # tags of images that are not here
        self._elements: dict[bytes, list[bytes]] = {}  # what is advertised, by tag
        self._answers: dict[bytes, Fact] = {}  # the registry's newest, by tag
        self._disputed: dict[bytes, bool] = {}  # tags with an outdated answer, and whether this node repeats the newest
        self._heard = 0
        self._content_events = 0
        self._rescan_at = 0.0
        # Work to do, in order.
        self._new_names: dict[bytes, TagSet] = {}
        self._changed_tags: dict[bytes, None] = {}
        self._changed_images: dict[Digest, None] = {}
        self._unpublished: dict[bytes, None] = {}
        self._unsaved: dict[Digest, None] = {}
        self._woken, self._to_save = asyncio.Event(), asyncio.Event()

    def heard(self, event: StoreEvent) -> None:
        """Take in a change of the store."""
        if isinstance(event, ContentAdded | ContentRemoved):
            self._content_events += 1
            key = content_key(event.digest)
            for group in self._awaited.pop(key, ()):
                self._changed_tags[group] = None
                if (name := self._names.get(group)) and name.digest == event.digest and (tag := tag_of(group)):
                    self._loaded = False  # if only the file was away, the store still has the image's notes
                    self._new_names.setdefault(group, TagSet(*tag, event.digest, name.at))  # else note its arrival
            self._changed_images.update(dict.fromkeys(self._part_of.get(key, ())))
            if isinstance(event, ContentRemoved) and event.digest in self._images:
                for group in list(self._images[event.digest].notes):
                    self._drop_note(event.digest, group)
                    self._awaited[key].append(group)
                self._forget(event.digest)
        else:
            group = tag_group(event.repository, event.tag)
            self._new_names.pop(group, None)
            if isinstance(event, TagSet):
                self._new_names[group] = event
            if group in self._names and self._names[group].digest != getattr(event, "digest", None):
                self._unname(group)
        self._woken.set()

    async def run(self, listed: asyncio.Event) -> NoReturn:
        """Follow the changes until cancelled. Sets `listed` once the store's tags are published."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_saving())
            while True:
                self._woken.clear()
                await self.settle()
                listed.set()
                with suppress(TimeoutError):
                    async with asyncio.timeout(to_tick(INTERVAL_S)):
                        await self._woken.wait()

    async def settle(self) -> None:
        """Handle all changes so far. While the store does not answer, only its names are published."""
        try:
            while self._new_names or not self._loaded:
                if self._loaded:
                    await self._take_names()
                else:
                    await self._load(await self._store.read_notes())
        except UnavailableError:
            for group, event in self._new_names.items():
                self._names[group] = TagElement(TagFact.STORED, event.at, event.digest, group)
                self._advertise(group)
            await self._publish()
            return
        await self._publish()  # first withdraw what the store has lost, or it would be noted again
        self._hear_cluster()
        while (self._changed_tags or self._changed_images or self._unpublished) and self._loaded:
            if self._changed_tags:
                for group in _take(self._changed_tags):
                    self._review(group)
                    self._unpublished[group] = None
            elif self._changed_images:  # before publishing, because an image without platforms suits every node
                try:
                    await self._take_inventories(_take(self._changed_images))
                except OSError:
                    return  # no file can be opened now, so the next call continues
            else:
                for group in _take(self._unpublished):
                    self._advertise(group)
                await self._publish()
            await asyncio.sleep(0)

    async def save(self) -> None:
        """Write the notes that changed. Raises `UnavailableError`, and then keeps them for the next call."""
        while self._unsaved:
            images = {each: self._images[each] for each in _take(self._unsaved) if each in self._images}
            notes = {each: lines for each, image in images.items() if hash(lines := image.lines()) != image.saved}
            try:
                written = await self._store.write_notes(notes) if notes else ()
            except UnavailableError:
                self._unsaved.update(dict.fromkeys(notes))
                raise
            for digest in written:
                images[digest].saved = hash(notes[digest])
            for digest, image in images.items():
                if not image.notes and digest not in self._unsaved:
                    self._forget(digest)

    async def _keep_saving(self) -> NoReturn:
        failing = False
        while True:
            await self._to_save.wait()
            self._to_save.clear()
            try:
                await self.save()
                failing = False
            except UnavailableError as error:
                if not failing:
                    log.warning("cannot save what is known about tags, so a restart would lose it: %s", error)
                failing = True
                await asyncio.sleep(RETRY_S)
                self._to_save.set()

    async def _load(self, notes: dict[Digest, list[str]]) -> None:
        self._loaded = True
        for number, (digest, lines) in enumerate(notes.items(), 1):
            if digest not in self._images and self._advertised.has(content_key(digest)):
                for group, fact in filter(None, (parse_fact(line.encode()) for line in lines)):
                    self._set_note(digest, group, (*self._note(digest, group), fact))
                    self._changed_tags[group] = None
                if digest in self._images:
                    self._images[digest].saved = hash(tuple(lines))
            if number % STEP_ITEMS == 0:
                await asyncio.sleep(0)

    async def _take_names(self) -> None:
        """Note how the images of new names arrived, unless that is known."""
        events = dict(islice(self._new_names.items(), STEP_ITEMS))
        unknown = {group: each for group, each in events.items() if not self._note(each.digest, group)}
        arrivals = (
            dict(zip(unknown, await self._store.arrivals(list(unknown.values())), strict=True)) if unknown else {}
        )
        for group, event in events.items():
            if self._new_names.get(group) is not event:
                continue
            del self._new_names[group]
            self._names[group] = TagElement(TagFact.STORED, event.at, event.digest, group)
            self._changed_tags[group] = None
            if not self._has_or_awaits(event.digest, group):
                continue
            note = self._note(event.digest, group)
            if arrival := arrivals.get(group):
                if not arrival.pulled:
                    note = (Fact(Origin.IMPORT, arrival.at_ms, event.digest),)
                elif not self._is_explained(event.digest, group, arrival.at_ms):
                    note = (Fact(Origin.PULL, arrival.at_ms, event.digest),)
            self._set_note(event.digest, group, note)
        await asyncio.sleep(0)

    def _is_explained(self, digest: Digest, group: bytes, arrived_ms: int) -> bool:
        """Whether an agent may have served a pulled image, under this name or one from which `ctr tag` made it.

        While this agent runs, it also serves an image that only has a name on another node, as with agents of 0.1.0.
        """
        notes = self._images[digest].notes.values() if digest in self._images else ()
        facts = [each for each in self._tags.facts(group, self._clock()) if each.digest == digest]
        if arrived_ms >= self._started_ms and any(each != self._names[group].fact for each in facts):
            return True
        return any(each.origin not in {Origin.PULL, Origin.NAME} for each in chain(facts, *notes))

    def _unname(self, group: bytes) -> None:
        """An import lasts only as long as its name, so that a mistake can be undone."""
        digest = self._names.pop(group).digest
        assert digest is not None
        if all(fact.origin is Origin.IMPORT for fact in self._note(digest, group)):
            self._drop_note(digest, group)
        self._advertise(group)

    def _hear_cluster(self) -> None:
        if self._clock() >= self._rescan_at:  # rids `_awaited` and `_answers` of tags that are gone
            self._rescan_at, self._heard = self._clock() + RENEWAL_S, 0
            self._awaited.clear()
            for group, name in self._names.items():  # a manifest may arrive before its tag is reviewed
                if name.digest and name.digest not in self._images:
                    self._has_or_awaits(name.digest, group)
            if len(self._answers) > ANSWERS_KEPT:
                self._answers = {tag: each for tag, each in self._answers.items() if self._node.keys_in_group(tag)}
        self._changed_tags.update(dict.fromkeys(self._disputed))  # withdrawn elements cause no event
        self._changed_tags.update(dict.fromkeys(self._node.groups_grown_since(self._heard)))
        self._heard = self._node.group_changes

    def _review(self, group: bytes) -> None:
        """Bring the notes about one tag up to date, on every image here that the tag pointed to."""
        if not is_tag_group(group):
            return
        now = self._clock()
        images = dict.fromkeys(self._images_of.get(group, ()))
        facts = [fact for each in images for fact in self._note(each, group)]
        facts += self._tags.facts(group, now)
        if name := self._names.get(group):
            facts.append(name.fact)
        self._remember_answer(group, facts, int(now * 1000))
        meaning = decide(facts, "", int(now * 1000))
        answer = meaning if meaning and meaning.is_answer else None
        recalled = recall(facts, answer, int(now * 1000))
        for digest in dict.fromkeys(each.digest for each in facts if each.digest):
            if self._has_or_awaits(digest, group):
                images[digest] = None
        for digest in images:
            noted = next((each for each in self._note(digest, group) if each.origin is not Origin.INVALIDATION), None)
            fact = self._renewed(group, noted, answer, facts) if answer else noted or _arrival(digest, facts)
            self._set_note(digest, group, tuple(filter(None, (fact, recalled))))

    def _has_or_awaits(self, digest: Digest, group: bytes) -> bool:
        """Whether the store has an image. If not, the tag is handled again when the image arrives."""
        if self._advertised.has(key := content_key(digest)):
            return True
        if group not in self._awaited[key]:
            self._awaited[key].append(group)
        return False

    def _remember_answer(self, group: bytes, facts: list[Fact], now_ms: int) -> None:
        """Repeat the newest answer from when an outdated one would win until no node states an outdated one."""
        repeats = self._disputed.pop(group, False)
        stated = [each for each in facts if each.origin is Origin.REGISTRY and not each.is_future(now_ms)]
        if winner := decide(stated, "", now_ms):
            newest = self._answers[group] = decide([winner, self._answers.get(group, winner)], "", now_ms) or winner
            if any(each.digest != newest.digest for each in stated):
                self._disputed[group] = repeats or winner.digest != newest.digest

    def _renewed(self, group: bytes, noted: Fact | None, answer: Fact, facts: list[Fact]) -> Fact:
        """The answer to note. The old date stays only if no other answer or invalidation can lie between the two."""
        if noted is None or (noted.origin, noted.digest) != (Origin.REGISTRY, answer.digest):
            return answer
        if answer.origin is Origin.PUSH or not self._started_ms <= noted.at_ms <= answer.at_ms:
            return answer
        asked_here = self._node.holds(TagElement(TagFact.VERIFIED, answer.at_ms // 1000, answer.digest, group).key)
        rivals = (each for each in facts if each.digest != answer.digest and each.origin is not Origin.NAME)
        if asked_here or any(each.at_ms >= noted.at_ms for each in rivals):
            return answer
        return answer if answer.at_ms - noted.at_ms > RENEWAL_S * 1000 else noted

    async def _take_inventories(self, digests: list[Digest]) -> None:
        """Raises `OSError` as `take_inventory` does, and then keeps the images for the next call."""
        events_before = self._content_events
        try:
            found = await in_thread_or_here(lambda: [take_inventory(each, self._store.blob_file) for each in digests])
        except OSError:
            self._changed_images.update(dict.fromkeys(digests))
            raise
        for digest, inventory in zip(digests, found, strict=True):
            if image := self._images.get(digest):
                if events_before != self._content_events and image.inventory != inventory:
                    self._changed_images[digest] = None  # an event may have been about a part that was not known yet
                self._set_inventory(digest, inventory)
                self._unpublished.update(dict.fromkeys(image.notes))

    def _advertise(self, group: bytes) -> None:
        """Make this node's elements about a tag equal to its name, its notes and the answer that it repeats."""
        elements: dict[bytes, Digest] = {}
        if (name := self._names.get(group)) and name.digest:
            elements[name.key] = name.digest
        if self._disputed.get(group) and (answer := self._answers.get(group)) and answer.digest:
            elements[fact_key(group, answer)] = answer.digest
        for digest in self._images_of.get(group, ()):
            inventory = self._images[digest].inventory
            for fact in self._note(digest, group):
                platforms = inventory.platforms if inventory and fact.origin in {Origin.PULL, Origin.IMPORT} else ()
                elements[fact_key(group, replace(fact, platforms=platforms))] = digest
        before = self._elements.pop(group, [])
        for key in before:
            if key not in elements:
                self._advertised.remove_tag(key)
        for key, digest in elements.items():
            if key not in before:
                self._advertised.add_tag(key, content_key(digest))
        if elements:
            self._elements[group] = list(elements)

    def _note(self, digest: Digest, group: bytes) -> tuple[Fact, ...]:
        return self._images[digest].notes.get(group, ()) if digest in self._images else ()

    def _set_note(self, digest: Digest, group: bytes, facts: tuple[Fact, ...]) -> None:
        if digest not in self._images:
            self._images[digest] = _Image()
            self._changed_images[digest] = None
        notes = self._images[digest].notes
        if group not in notes:
            self._images_of.setdefault(group, []).append(digest)
        elif notes[group] != facts:
            del notes[group]
        notes[group] = facts
        if len(notes) > TAGS_PER_IMAGE_MAX:
            self._drop_note(digest, next(iter(notes)))
        self._unsaved[digest] = None
        self._to_save.set()

    def _drop_note(self, digest: Digest, group: bytes) -> None:
        if digest in self._images and self._images[digest].notes.pop(group, None) is not None:
            _unlist(self._images_of, [group], digest)
            self._advertise(group)
            self._unsaved[digest] = None
            self._to_save.set()

    def _forget(self, digest: Digest) -> None:
        if digest in self._images:
            self._set_inventory(digest, None)
            del self._images[digest]

    def _set_inventory(self, digest: Digest, inventory: Inventory | None) -> None:
        image = self._images[digest]
        before, image.inventory = image.inventory, inventory
        if before:
            _unlist(self._part_of, map(content_key, before.parts), digest)
            if not before.complete:
                self._advertised.remove(incomplete_key(digest))
        if inventory:
            for part in inventory.parts:
                self._part_of.setdefault(content_key(part), []).append(digest)
            if not inventory.complete:
                self._advertised.add(incomplete_key(digest))


def _arrival(image: Digest, facts: list[Fact]) -> Fact | None:
    """What to note on an image when there is no answer: how and when it first came to any node."""
    about = sorted((each for each in facts if each.digest == image), key=lambda each: each.at_ms)
    arrived = next((each for each in about if each.origin is not Origin.NAME), None)
    if arrived:
        return replace(arrived, platforms=())
    return Fact(Origin.IMPORT, about[0].at_ms, image) if about else None


def _take(queue: dict[T, None]) -> list[T]:
    taken = list(islice(queue, STEP_ITEMS))
    for each in taken:
        del queue[each]
    return taken


def _unlist(lists: dict[bytes, list[Digest]], keys: Iterable[bytes], digest: Digest) -> None:
    for key in keys:
        lists[key].remove(digest)
        if not lists[key]:
            del lists[key]
