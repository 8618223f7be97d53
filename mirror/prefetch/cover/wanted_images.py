"""Collects the images that should have spare copies on this node's platform: the running and the listed ones.

A listed tag stands for its last known image, which is the one that a pull would get in an outage.

No copies are wanted of an image that the operator's rules exclude or that is recalled. Nor are any of the agent's own
image, because a node pulls that image before it has an agent.

Only lasting nodes want a workload's image whose repository runs on other platforms alone. Otherwise each short-lived
node of another architecture would download the whole list. If no node is chosen as lasting, all want it.

If no node has a running image's manifest, each node that counts copies asks the registry for it: once, and a few times
an hour while that fails.
"""

import asyncio
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from mirror.core.oci import Digest, parse_image_name
from mirror.p2p.cluster.images_in_use import PLATFORM
from mirror.p2p.cluster.keys import agent_image_key, content_key, is_advertised
from mirror.p2p.cluster.recalls import is_recalled
from mirror.p2p.cluster.tags import ClusterTags
from mirror.prefetch.cover.listed import ListOrigin
from mirror.prefetch.jobs import CopyLogins, JobRequest, Source
from mirror.stores.spare_copies import Need

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from gossip import Node
    from mirror.core.oci import Reference, Repository
    from mirror.p2p.cluster.images_in_use import ClusterUses
    from mirror.p2p.cluster.keys import Use
    from mirror.prefetch.layers import Layers

STEP_IMAGES: Final = 8
"""The number of images that are handled before other tasks may run."""
RESOLVED_S: Final = 3600.0
"""How often a tag is resolved although its facts are unchanged. Those from a wrong clock change rank with time."""

_TERMS: Final = {
    ListOrigin.SETTING: (Need.LISTED, CopyLogins.OPERATOR),
    ListOrigin.CURRENT: (Need.LISTED, CopyLogins.NODE),
    ListOrigin.GUESSED: (Need.LISTED, CopyLogins.NODE),
    ListOrigin.EARLIER: (Need.EARLIER, CopyLogins.NODE),
}


@dataclass(slots=True)
class WantedImage:
    """An image that should have copies.

    - `digest` is None if the cluster cannot resolve the tag.
    - `objects` make up a complete copy. They are None if no node has the manifests.
    - `users` are the names of the nodes that run the image.
    - `login` applies while no node has a copy.
    """

    name: str
    repository: Repository
    digest: Digest | None
    objects: Collection[Digest] | None
    need: Need
    login: CopyLogins = CopyLogins.NONE
    users: list[str] = field(default_factory=list)

    def request(self, digest: Digest, *, is_first: bool) -> JobRequest:
        """Return the request for a copy. It names the digest, because the tag may move."""
        login = self.login if is_first else CopyLogins.NONE
        return JobRequest(f"{self.repository}@{digest}", Source.COPIES, digest, need=self.need, copy_logins=login)


@dataclass(slots=True)
class _Name:
    """A listed name with its last resolution, because reading the facts about every tag would dominate a count."""

    repository: Repository
    reference: Reference
    version: int | None = None
    digest: Digest | None = None


class WantedImages:
    """Reads the wanted images from the index. `is_allowed` applies the operator's rules to a name."""

    def __init__(
        self, node: Node, uses: ClusterUses, layers: Layers, is_allowed: Callable[[Repository, Reference], bool]
    ) -> None:
        self._node = node
        self._uses = uses
        self._layers = layers
        self._is_allowed = is_allowed
        self._tags = ClusterTags(node)
        self._names: dict[str, _Name] = {}
        self._runs_on_platform: dict[Repository, bool] = {}  # for the repositories that run on any node

    async def running(self, here: Collection[Use]) -> dict[Digest, WantedImage]:
        """Return the images that nodes of this platform run. `here` are those of this node."""
        me = self._node.me
        found = dict[Digest, WantedImage]()
        runs = self._runs_on_platform = {}
        for use, members in [*self._uses.used().items(), *((use, [me]) for use in sorted(here))]:
            names = [each.name for each in members if each.attributes.get(PLATFORM) == me.attributes.get(PLATFORM)]
            repository, reference = parse_image_name(use.image)
            runs[repository] = bool(names) or runs.get(repository, False)
            if names and self._is_allowed(repository, reference) and not self.is_exempt(use.digest):
                objects = await self._layers.of(repository, use.digest)
                image = WantedImage(use.image, repository, use.digest, objects, Need.RUNNING)
                found.setdefault(use.digest, image).users.extend(names)
        return found

    async def listed(self, names: Mapping[str, ListOrigin], lasting: Collection[str] = ()) -> list[WantedImage]:
        """Return the images with these names, in their order. Call `running` first. No registry is asked."""
        found = []
        earlier = self._names
        self._names = {}
        for number, (name, origin) in enumerate(names.items()):
            if number % STEP_IMAGES == 0:
                await asyncio.sleep(0)
            parsed = self._names[name] = earlier.get(name) or _Name(*parse_image_name(name))
            is_foreign = origin is not ListOrigin.SETTING and not self._runs_on_platform.get(parsed.repository, True)
            if is_foreign and lasting and self._node.me.name not in lasting:
                continue
            if not self._is_allowed(parsed.repository, parsed.reference):
                continue
            repository = parsed.repository
            digest = self._resolve(name, parsed)
            if digest is None or not self.is_exempt(digest):
                objects = await self._layers.of_held(repository, digest, self.has_holder) if digest else None
                found.append(WantedImage(name, repository, digest, objects, *_TERMS[origin]))
        return found

    async def holds_other_entries(self, repository: Repository, root: Digest) -> bool:
        """Whether this node has all that containerd may fetch beside a wanted image, such as its SOCI index."""
        for entry in self._layers.other_entries(root):
            objects = await self._layers.of_held(repository, entry, self.has_holder)
            if objects is None or not all(self._node.holds(content_key(each)) for each in objects):
                return False
        return True

    def is_exempt(self, digest: Digest) -> bool:
        """Whether an image gets no copies, because it is recalled or an agent runs in it."""
        return is_advertised(self._node, agent_image_key(digest)) or is_recalled(self._node, digest, time.time())

    def has_holder(self, digest: Digest) -> bool:
        """Whether any node has an object."""
        return is_advertised(self._node, content_key(digest))

    def _resolve(self, name: str, parsed: _Name) -> Digest | None:
        if isinstance(parsed.reference, Digest):
            return parsed.reference
        now = time.time()
        if (version := hash((now // RESOLVED_S, *self._node.keys_in_group(name.encode())))) != parsed.version:
            known = self._tags.known(parsed.repository, parsed.reference, now)
            parsed.version = version
            parsed.digest = None if known.is_withheld else known.last
        return parsed.digest
