"""The images that nodes have: of each the size, how many nodes have it, and in how many zones.

    GET /-/api/images   by name; the next answer knows more sizes

An image is a tag that some node has, and counts as what it was last known to mean. Sizes are not in the index. Those of
images that this node has come from its store. Of the others it asks members that have them, for many at a time, and
only while somebody looks. What a digest means does not change, so it is asked once.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict, defaultdict
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from mirror.admin.api.image_sizes import IMAGES_ASKED_MAX, image_size
from mirror.admin.api.member_questions import AT_ONCE, count
from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import content_key, tag_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from starlette.datastructures import QueryParams

    from gossip import Node
    from mirror.core.content.source import Source
    from mirror.core.oci import Repository, Tag
    from mirror.p2p.cluster.index import Cluster

IMAGES_MAX: Final = 10_000
"""So many are listed, by name; `left_out` counts the others."""
HOLDERS_MAX: Final = 10_000
KEPT_S: Final = 5.0
"""How long a list is good for."""
STEP_S: Final = 0.005
"""After so long the event loop turns."""
SIZES_S: Final = 0.5
"""An answer waits about so long for sizes; the next one has more."""
SIZES_MAX: Final = 4 * IMAGES_MAX
TRIES_MAX: Final = 3
"""So many members are asked for the size of an image."""
LOOKED_AT_MAX: Final = 1000
HOLDERS_ASKED_MAX: Final = 8
SILENT_S: Final = 300.0
"""A member that does not answer, or does not know the question, is not asked again for so long."""


@dataclass(frozen=True, slots=True)
class Image:
    """A tag that some node has."""

    name: str
    digest: Digest
    nodes: int
    zones: int
    here: bool


class Images:
    """Lists images; `ask` is `mirror.admin.api.member_questions.MemberQuestions.ask`."""

    def __init__(
        self, node: Node, cluster: Cluster, store: Source, ask: Callable[[str, str], Awaitable[dict[str, Any]]]
    ) -> None:
        self._node = node
        self._cluster = cluster
        self._store = store
        self._ask = ask
        self._turn = asyncio.Lock()
        self._images: list[Image] = []
        self._left_out = 0
        self._counts = {"cluster": 0, "here": 0}
        self._good_until = float("-inf")
        self._sizes: OrderedDict[Digest, int] = OrderedDict()
        self._fruitless: dict[Digest, int] = {}
        """How many members were asked for the size of an image, and did not know it."""
        self._silent: dict[str, float] = {}
        """Until when members are not asked, since they do not answer."""

    async def answer(self, _: QueryParams) -> object:
        """The images, as rows for a table. With `?counts`, only their numbers, which never wait for another node."""
        query = _  # the parameter's name is part of a released signature
        if "counts" in query:
            await self._refresh()
            return {"counts": self._counts}
        async with self._turn:
            await self._refresh()
            await self._learn_sizes(time.monotonic() + SIZES_S)
            rows = [
                {
                    "name": each.name,
                    "digest": str(each.digest),
                    "size": self._sizes.get(each.digest),
                    "nodes": each.nodes,
                    "zones": each.zones,
                    "here": each.here,
                }
                for each in self._images
            ]
            return {"images": rows, "left_out": self._left_out}

    async def _refresh(self) -> None:
        if time.monotonic() >= self._good_until:
            await self._list()
            if len(self._fruitless) > IMAGES_MAX:  # most of them are gone
                self._fruitless.clear()
            self._good_until = time.monotonic() + KEPT_S

    async def _list(self) -> None:
        names = sorted(self._node.groups())
        images = []
        turned_at = time.monotonic()
        for group in names:
            if (meant := tag_of(group)) and (image := self._image(*meant)):
                images.append(image)
            if time.monotonic() - turned_at > STEP_S:
                await asyncio.sleep(0)
                turned_at = time.monotonic()
        self._images, self._left_out = images[:IMAGES_MAX], max(0, len(images) - IMAGES_MAX)
        self._counts = {"cluster": len(images), "here": sum(image.here for image in images)}

    def _image(self, repository: Repository, tag: Tag) -> Image | None:
        """What nodes have under a name: what it was last known to mean, or else the latest that is there."""
        known = self._cluster.cluster_tags.known(repository, tag, time.time())
        for digest in filter(None, (known.shown, known.stored)):
            key = content_key(digest)
            here, holders = self._node.holds(key), self._node.holders(key, HOLDERS_MAX)
            if here or holders:
                lacking = self._cluster.without_layers(digest)
                holders = [holder for holder in holders if holder.name not in lacking]
                here = here and self._node.me.name not in lacking
                zones = {holder.zone for holder in holders} | ({self._node.me.zone} if here else set())
                return Image(f"{repository}:{tag}", digest, len(holders) + here, len(zones), here)
        return None

    async def _learn_sizes(self, until: float) -> None:
        unsized = {image.digest: image for image in self._images if image.digest not in self._sizes}
        for digest in [digest for digest, image in unsized.items() if image.here]:
            if (size := await image_size(self._store, digest)) is not None:
                self._learn(digest, size)
            if time.monotonic() > until:
                return
        while time.monotonic() < until:
            unsized = {digest: image for digest, image in unsized.items() if digest not in self._sizes}
            questions = self._questions(unsized)
            if not questions:
                return
            await asyncio.gather(*(self._ask_sizes(name, digests) for name, digests in questions))

    def _questions(self, digests: Iterable[Digest]) -> list[tuple[str, list[Digest]]]:
        """Whom to ask for what: first those who have the most of the images."""
        by_member: defaultdict[str, list[Digest]] = defaultdict(list)
        open_ = (digest for digest in digests if self._fruitless.get(digest, 0) < TRIES_MAX)
        for digest in islice(open_, LOOKED_AT_MAX):
            for holder in self._node.holders(content_key(digest), HOLDERS_ASKED_MAX):
                if self._silent.get(holder.name, 0) < time.monotonic():
                    by_member[holder.name].append(digest)
        questions, asked = [], set[Digest]()
        for name, held in sorted(by_member.items(), key=lambda each: -len(each[1])):
            if wanted := [digest for digest in held if digest not in asked][:IMAGES_ASKED_MAX]:
                asked.update(wanted)
                questions.append((name, wanted))
            if len(questions) >= AT_ONCE:
                break
        return questions

    async def _ask_sizes(self, name: str, digests: list[Digest]) -> None:
        sizes = (await self._ask(name, f"/-/image-sizes?{urlencode([('digest', each) for each in digests])}")).get(
            "sizes"
        )
        if not isinstance(sizes, dict):
            self._silent[name] = time.monotonic() + SILENT_S
            return
        for digest in digests:
            if size := count(sizes.get(str(digest))):
                self._learn(digest, size)
            else:
                self._fruitless[digest] = self._fruitless.get(digest, 0) + 1

    def _learn(self, digest: Digest, size: int) -> None:
        self._sizes[digest] = size
        self._fruitless.pop(digest, None)
        if len(self._sizes) > SIZES_MAX:
            self._sizes.popitem(last=False)
