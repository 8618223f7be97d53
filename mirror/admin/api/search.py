"""Finds the nodes that have an image or a digest, for `skvaller find` and the live page.

A search reads the agent's memory. It contacts another node only for the manifest of a running image without a tag.
"""

import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from mirror.admin.api.handler import ApiRequestError
from mirror.admin.api.other_registries import same_elsewhere
from mirror.core.oci import Digest, InvalidReferenceError, parse_image_name
from mirror.p2p.cluster.keys import tag_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from starlette.datastructures import QueryParams

    from gossip import Node
    from mirror.admin.api.known_objects import KnownObjects
    from mirror.p2p.cluster.index import Cluster
    from mirror.p2p.cluster.keys import Use
    from mirror.push.replica import Replica

IMAGES_FOUND_MAX: Final = 50
"""The maximum number of images listed for a partial name."""
HOLDERS_SHOWN_MAX: Final = 10_000
"""The maximum number of other nodes that are listed as holders."""

_DIGEST: Final = re.compile(r"sha(256|512):.*", re.IGNORECASE)
_DIGITS: Final = re.compile(r"[0-9a-f]{4,64}", re.IGNORECASE)


class PushedImage(NamedTuple):
    """A pushed image, and the nodes that keep a copy of it."""

    name: str
    digest: Digest
    holders: list[str]
    size: int


def pushed_images(replica: Replica) -> list[PushedImage]:
    """List the pushed images, with the nodes that `skvaller images` names."""
    placement = replica.reports.placement()
    return [
        PushedImage(str(each.name), each.digest, placement.keepers(each) + placement.backers(each), each.size)
        for each in placement.catalog.images()
        if each.digest
    ]


@dataclass(frozen=True, slots=True)
class Search:
    """Searches the pulled, the running and the pushed images.

    `complete_holders` returns the nodes with all layers of running images that have no tag, because no node advertises
    that it lacks a layer of those.
    """

    node: Node
    cluster: Cluster
    known: KnownObjects
    complete_holders: Callable[[Iterable[Use]], Awaitable[Mapping[Digest, set[str]]]]
    pushed: Callable[[], list[PushedImage]]

    async def answer(self, query: QueryParams) -> dict[str, Any]:
        """Find the nodes that hold `what`: an image, a digest, or a part of either, in any letter case.

        The main keys of the result:

        - `images` lists the matching images, each with its number of `holders`.
        - `digest` is the given digest, or that of the image if exactly one matches. Otherwise it is None.
        - `holders` lists the nodes that have that digest, except for those in `without_layers`.
        - `pushed_copies` names those of them that keep it as a part of a pushed image. The others have pulled it.
        - `without_layers` lists the nodes that have the image's manifest but not its layers.
        - `meant` suggests what the user may have meant, if the cluster knows the repository only at other registries.

        Raises `ApiRequestError` if `what` is empty, or a malformed or ambiguous digest.
        """
        what = query.get("what", "").strip()
        if not what:
            raise ApiRequestError(400, "what: an image, a part of its name, or a digest")
        what = await self.known.complete(what.lower() if _DIGEST.fullmatch(what) else what)
        pushed = self.pushed()
        untagged = self._untagged(what)
        digest, images = await self._match(what, pushed, untagged)
        complete = await self.complete_holders(untagged)

        def count(image: Digest) -> int:
            if copies := self._pushed_copies(image, pushed):
                return len(self.known.pulled(image) - self._lacking(image, complete) | copies)
            return len(complete[image]) if image in complete else self.cluster.count_copies(image)

        copies = self._pushed_copies(digest, pushed) if digest else set()
        lacking = self._lacking(digest, complete) - copies if digest and (images or digest in complete) else set()
        holders = self._describe(self.known.pulled(digest) - lacking | copies) if digest else []
        return {
            "what": what,
            "images": [{"name": name, "digest": str(each), "holders": count(each)} for name, each in images],
            "digest": str(digest) if digest else None,
            "holders": holders,
            "pushed_copies": sorted(copies),
            "without_layers": sorted(lacking)[:HOLDERS_SHOWN_MAX],
            "zones": dict(Counter(each["zone"] for each in holders)),
            "meant": self._elsewhere(what),
        }

    async def _match(
        self, what: str, pushed: list[PushedImage], untagged: list[Use]
    ) -> tuple[Digest | None, list[tuple[str, Digest]]]:
        """Return the one digest that `what` stands for, or None, and the name and digest of each matching image.

        `what` is tried as a digest, as an image's whole name, as a part of a name, and as the first digits of a digest.
        """
        if _DIGEST.fullmatch(what):
            try:
                return Digest.parse(what), []
            except InvalidReferenceError as error:
                raise ApiRequestError(400, f"what: {error}") from error
        pushed_digests = {each.name: each.digest for each in pushed}
        for spelling in (what, what.lower()):
            with suppress(InvalidReferenceError):
                repository, reference = parse_image_name(spelling)
                if isinstance(reference, Digest):
                    return reference, []
                name = f"{repository}:{reference}"
                if digest := pushed_digests.get(name) or self.cluster.last_known(repository, reference):
                    return digest, [(name, digest)]
        images = self._containing(what.lower(), pushed_digests, untagged)
        if not images and _DIGITS.fullmatch(what):
            return await self.known.beginning_with(f"sha256:{what.lower()}"), []
        return (images[0][1] if len(images) == 1 else None), images

    def _containing(self, part: str, pushed: Mapping[str, Digest], untagged: list[Use]) -> list[tuple[str, Digest]]:
        """Return the images whose name in lower case contains `part`."""
        encoded = part.encode()
        groups = sorted(group for group in self.node.groups() if encoded in group.lower())[:IMAGES_FOUND_MAX]
        tags = filter(None, map(tag_of, groups))
        found = {f"{name}:{tag}": digest for name, tag in tags if (digest := self.cluster.last_known(name, tag))}
        found |= {name: digest for name, digest in pushed.items() if part in name.lower() and "@" not in name}
        tagged = set(found.values())
        by_digest = {use.image: use.digest for use in untagged}
        by_digest |= {name: digest for name, digest in pushed.items() if part in name.lower() and "@" in name}
        others = [(name, digest) for name, digest in by_digest.items() if digest not in tagged]
        return [*sorted(found.items()), *others][:IMAGES_FOUND_MAX]

    def _untagged(self, what: str) -> list[Use]:
        """Return the running images that pods name by digest, and whose name contains `what`."""
        part = what.lower()
        uses = self.cluster.uses.named(part.partition("@")[0])
        return sorted(use for use in uses if "@" in use.image and part in use.image)[:IMAGES_FOUND_MAX]

    def _elsewhere(self, what: str) -> list[str]:
        try:
            repository, reference = parse_image_name(what)
        except InvalidReferenceError:
            return []
        if isinstance(reference, Digest):
            return []
        return same_elsewhere(self.node.groups(), repository, reference, self.cluster.last_known)

    def _lacking(self, image: Digest, complete: Mapping[Digest, set[str]]) -> set[str]:
        return self.known.pulled(image) - complete[image] if image in complete else self.cluster.without_layers(image)

    def _pushed_copies(self, digest: Digest, pushed: list[PushedImage]) -> set[str]:
        """A node advertises an object for a while after it has dropped its copy, so the catalog takes precedence."""
        if images := [each for each in pushed if each.digest == digest]:
            return {name for each in images for name in each.holders}
        return self.known.pushed_copies(digest)

    def _describe(self, names: set[str]) -> list[dict[str, Any]]:
        """Describe the nodes with these names, this node first."""
        members = (self.node.me, *sorted(self.node.members(), key=lambda each: each.name))
        return [
            {"name": each.name, "zone": each.zone, "suspect": self.node.ranked_last(each.name)}
            for each in members
            if each.name in names
        ]
