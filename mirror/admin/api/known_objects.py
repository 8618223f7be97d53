"""Expands the abbreviated digests that the log, `skvaller transfers` and `skvaller top` print.

Objects that passed through this node recently take precedence, because the user probably copied the digest from that
output. If none of them matches, the whole index is searched.
"""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.admin.api.handler import ApiRequestError
from mirror.core.oci import Digest
from mirror.p2p.cluster.images_in_use import MEMBERS_MAX
from mirror.p2p.cluster.keys import PUSHED_OBJECT, content_digest, content_key, content_prefix

if TYPE_CHECKING:
    from collections.abc import Iterator

    from gossip import Node
    from mirror.core.observability.entry import Entry
    from mirror.core.observability.journal import Journal
    from mirror.p2p.transfers.single_flight import Transfers

NAMED_MAX: Final = 3
"""The maximum number of matching digests that the error for an ambiguous prefix lists."""
_SHORT: Final = re.compile(r"(?P<before>(?:.*@)?)(?P<digest>sha(?:256:[0-9a-f]{4,63}|512:[0-9a-f]{4,127}))", re.DOTALL)


@dataclass(frozen=True, slots=True)
class KnownObjects:
    """Looks up objects in the agent's journal, transfers and index."""

    node: Node
    journal: Journal
    transfers: Transfers

    async def complete(self, text: str) -> str:
        """Expand an abbreviated digest at the end of `text`. Raises `ApiRequestError` if it is unknown or ambiguous."""
        short = _SHORT.fullmatch(text.strip())
        if short is None:
            return text
        digest = await self.beginning_with(short["digest"])
        if digest is None:
            raise ApiRequestError(404, f"no known digest begins with {short['digest']}")
        return f"{short['before']}{digest}"

    async def beginning_with(self, prefix: str) -> Digest | None:
        """Return the known digest that begins with `prefix`, if any. Raises `ApiRequestError` if several do."""
        found = {digest for digest in self._seen() if digest.startswith(prefix)}
        for kind in () if found else (b"", PUSHED_OBJECT):
            keys = await self.node.keys_beginning_with(kind + content_prefix(prefix))
            digests = (str(content_digest(key.removeprefix(kind))) for key in keys)
            found |= {digest for digest in digests if digest.startswith(prefix)}
        if len(found) > 1:
            examples = ", ".join(sorted(found)[:NAMED_MAX])
            raise ApiRequestError(
                400, f"{len(found)} digests begin with {prefix}, such as {examples}: give more digits"
            )
        return Digest.parse(found.pop()) if found else None

    def pushed_copies(self, digest: Digest) -> set[str]:
        """Return the nodes, including this one, that have an object among their pushed images."""
        return self._holders(PUSHED_OBJECT + content_key(digest))

    def pulled(self, digest: Digest) -> set[str]:
        """Return the nodes, including this one, that have an object in their store."""
        return self._holders(content_key(digest))

    def _holders(self, key: bytes) -> set[str]:
        names = {each.name for each in self.node.holders(key, MEMBERS_MAX)}
        return names | {self.node.me.name} if self.node.holds(key) else names

    def last(self, digest: str) -> Entry | None:
        """Return the entry of a running or recent response with this object, which tells its repository and kind."""
        return next((entry for entry in self._entries() if entry.digest == digest), None)

    def _entries(self) -> Iterator[Entry]:
        yield from self.journal.running()
        yield from self.journal.recent()

    def _seen(self) -> Iterator[str]:
        for entry in self._entries():
            yield entry.digest
        for _, transfer in self.transfers:
            yield str(transfer.content.descriptor.digest)
