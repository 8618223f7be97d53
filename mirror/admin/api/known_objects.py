"""Expands the abbreviated digests that the log, `skvaller transfers` and `skvaller top` print.

Objects that passed through this node recently take precedence, because the user probably copied the digest from that
output. If none of them matches, the whole index is searched.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.admin.api.handler import ApiRequestError
from mirror.p2p.cluster.keys import content_digest, content_prefix

if TYPE_CHECKING:
    from collections.abc import Iterator

    from gossip import Node
    from mirror.core.observability.journal import Entry, Journal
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
        prefix = short["digest"]
        found = {digest for digest in self._seen() if digest.startswith(prefix)}
        if not found:
            keys = await self.node.keys_beginning_with(content_prefix(prefix))
            found = {digest for key in keys if (digest := str(content_digest(key))).startswith(prefix)}
        if not found:
            raise ApiRequestError(404, f"no known digest begins with {prefix}")
        if len(found) > 1:
            examples = ", ".join(sorted(found)[:NAMED_MAX])
            raise ApiRequestError(
                400, f"{len(found)} digests begin with {prefix}, such as {examples}: give more digits"
            )
        return short["before"] + found.pop()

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
