"""Decides what a new lasting node copies without waiting for a shortage.

Such a node may be replacing another, which can be gone within minutes. No platform announces that in time. So the new
node makes an *extra* copy of every wanted image that a peer holds.

An extra copy takes only free space, and comes only from peers. It has `Need.NONE` until `copies` finds it needed.
No pause after a failure or a loss applies to it, because the pause could outlast the holder.

This module does no I/O: time is an argument, and the index is in memory.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import content_key
from mirror.stores.spare_copies import NEW_NODE_S, Need

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from gossip import Node
    from mirror.prefetch.cover.wanted_images import WantedImage
    from mirror.prefetch.jobs import JobRequest
    from mirror.prefetch.layers import Layers
    from mirror.stores.spare_copies import CopyStore

LASTING_NODES_MAX: Final = 10
"""With more lasting nodes, none makes extra copies, because each new node of a large pool would copy everything."""


class ExtraCopies:
    """This node's extra copies. It makes none without a `store`, because only pins have a rank."""

    def __init__(self, node: Node, layers: Layers, store: CopyStore | None) -> None:
        self._node = node
        self._layers = layers
        self._store = store
        self._lasting_since: float | None = None

    def space(self, lasting: Collection[str], now: float) -> int:
        """Return how many bytes extra copies may take now. `lasting` has the names of the lasting nodes."""
        if self._store is None or self._node.me.name not in lasting:
            return 0
        if self._lasting_since is None:  # a node may get its label long after it has joined
            self._lasting_since = now
        if len(lasting) > LASTING_NODES_MAX or now >= self._lasting_since + NEW_NODE_S:
            return 0
        return max(0, self._store.extra_space())

    def choose(
        self, images: Mapping[Digest, WantedImage], copies: Mapping[Digest, int], space: int, needed: Iterable[Digest]
    ) -> Iterator[JobRequest | None]:
        """Yield a request for each image that fits into `space`, rarest first, and None for each other one.

        `copies` has the number of copies of each image that this node lacks. The `needed` copies are fetched first, so
        their space is not free.
        """

        def rank(digest: Digest) -> tuple[int, int, str]:
            # Nodes break ties differently, so that together they save more if time runs out.
            return copies[digest], -images[digest].need, Digest.of(f"{self._node.me.name} {digest}".encode()).hex

        def missing(digest: Digest) -> dict[Digest, int]:
            sizes = self._layers.sizes(digest)
            return {each: sizes[each] for each in sizes if not (each in planned or self._node.holds(content_key(each)))}

        planned = set[Digest]()
        for sizes in map(missing, needed):
            space -= sum(sizes.values())
            planned.update(sizes)
            yield None
        for digest in sorted(copies, key=rank):
            sizes = missing(digest)
            if (size := sum(sizes.values())) < space:
                space -= size
                planned.update(sizes)
                yield replace(images[digest].request(digest, is_first=False), need=Need.NONE)
            else:
                yield None
