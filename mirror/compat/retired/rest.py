"""Opens the part of a blob that follows its downloaded pieces. The agent now uses `mirror.core.content.resuming`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.core.content.resuming import resuming

if TYPE_CHECKING:
    from mirror.core.content.source import Content, Request, Source


async def open_rest(source: Source, request: Request) -> Content:
    """Open, as a stream, the part of the requested range that follows the pieces which have already arrived."""
    content = await source.open(request.behind_pieces())
    if request.gaps is None or not content.positions:
        return content
    # `only_reader` would allow a relay, which keeps no copy. This blob already has a file, which the rest must fill.
    content.only_reader = False
    return resuming(source, request, content, request.range.first if request.range else 0)
