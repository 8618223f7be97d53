"""Objects by what `skvaller transfers` and `top` print of them: the first digits of a digest, without a name.

What passed through this node lately comes first, since that is what was printed; then all that the cluster holds.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.admin.api.routes import QuestionError
from mirror.p2p.cluster.keys import content_digest, content_prefix

if TYPE_CHECKING:
    from collections.abc import Iterator

    from gossip import Node
    from mirror.core.observability.journal import Entry, Journal
    from mirror.p2p.transfers.single_flight import Transfers

NAMED_MAX: Final = 3
_SHORT: Final = re.compile(r"(?P<before>(?:.*@)?)(?P<digest>sha(?:256:[0-9a-f]{4,63}|512:[0-9a-f]{4,127}))", re.DOTALL)


@dataclass(frozen=True, slots=True)
class KnownObjects:
    """Reads what an agent has in memory."""

    node: Node
    journal: Journal
    transfers: Transfers

    async def complete(self, text: str) -> str:
        """The text with the whole digest, if it is or ends with a short one. Raises `QuestionError`."""
        short = _SHORT.fullmatch(text.strip())
        if short is None:
            return text
        begins = short["digest"]
        found = {digest for digest in self._seen() if digest.startswith(begins)}
        if not found:
            keys = await self.node.keys_beginning_with(content_prefix(begins))
            found = {digest for key in keys if (digest := str(content_digest(key))).startswith(begins)}
        if not found:
            raise QuestionError(404, f"no known digest begins with {begins}")
        if len(found) > 1:
            some = ", ".join(sorted(found)[:NAMED_MAX])
            raise QuestionError(400, f"{len(found)} digests begin with {begins}, such as {some}: give more digits")
        return short["before"] + found.pop()

    def last(self, digest: str) -> Entry | None:
        """The latest answer with an object; it has the repository in whose name that was asked for, and its kind."""
        return next((entry for entry in self._entries() if entry.digest == digest), None)

    def _entries(self) -> Iterator[Entry]:
        yield from self.journal.running()
        yield from self.journal.recent()

    def _seen(self) -> Iterator[str]:
        for entry in self._entries():
            yield entry.digest
        for _, transfer in self.transfers:
            yield str(transfer.content.descriptor.digest)
