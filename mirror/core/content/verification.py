"""Verifies small objects from a peer or a registry before their first byte goes to the runtime.

If the bytes are wrong, the agent can then still use another source. So a manifest is read into memory and hashed, and
so is a *small* blob: one of up to `VERIFY_FIRST_BYTES_MAX`. A larger blob is streamed unverified, and the runtime
verifies it at the end. A blob of unknown size is treated as small until it exceeds the limit.

In three cases a small blob is streamed too:

- It is still arriving after `SIZED_S`, so the client might time out. If its size is known, it is hashed on the way, and
  its last chunk waits for the result.
- The agent is short of memory (`DownloadRequest.saves_memory`), and the blob exceeds `IN_MEMORY_BYTES_MAX`. It is then
  treated like a slow one.
- It goes into a transfer that hashes it (`DownloadRequest.hashes`), and is larger than `IN_MEMORY_BYTES_MAX`. Reading
  it whole would slow down a chain, because each node would get the blob only after the previous node had all of it.
"""

import asyncio
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.source import part_in_memory, read_all, read_chunks
from mirror.core.errors import CorruptError, UnavailableError
from mirror.core.oci import MANIFEST_BYTES_MAX, Kind, is_manifest_type, manifest_media_type

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable

    from mirror.core.content.chunks import Chunk
    from mirror.core.content.source import Body, Content, Request
    from mirror.core.oci import Digest

VERIFY_FIRST_BYTES_MAX: Final = 8 * 1000 * 1000
"""The size up to which a blob is verified before it is sent. A higher value verifies more blobs, but costs memory for
each request and delays the first byte.
"""
IN_MEMORY_BYTES_MAX: Final = 256 * 1024
"""A blob up to this size is kept in memory instead of a spool file. Nodes pass it on only when they have all of it."""
SIZED_S: Final = 5.0
"""How long a blob that may be small is read into memory before it is streamed instead. A higher value verifies more
slow blobs, but uses more of the time that a client waits for a response (`mirror.pull.oci_api.endpoints.ANSWER_S_MAX`).
"""


def is_hashed_in_transit(request: Request, size: int | None) -> bool:
    """Whether the object is a blob of a size that a transfer hashes as it arrives.

    Smaller blobs are verified in memory, and larger ones by the runtime.
    """
    return request.kind is Kind.BLOB and size is not None and IN_MEMORY_BYTES_MAX < size <= VERIFY_FIRST_BYTES_MAX


async def open_verified(open_: Callable[[DownloadRequest], Awaitable[Content]], request: Request) -> Content:
    """Open an object by digest through `open_`, and verify it in memory if the module's rules call for that.

    Raises `CorruptError` for wrong bytes, and `UnavailableError` for a manifest above the size limit.
    """
    request = DownloadRequest.of(request)
    content = await open_(request)
    limit = MANIFEST_BYTES_MAX if request.kind is Kind.MANIFEST else VERIFY_FIRST_BYTES_MAX
    size = content.descriptor.size
    too_large = size is not None and size > limit
    beyond_the_end = content.positions == range(0) and size != 0  # a 416; an empty object is verified like any other
    if beyond_the_end or (request.kind is Kind.BLOB and too_large):
        return content
    if request.hashes and is_hashed_in_transit(request, size):
        return content
    if too_large:
        await content.body.aclose()
        raise UnavailableError(f"a manifest of {size} bytes is above the limit of {limit}")
    # The source sent only a range, but the hash needs every byte. Request the whole object, and cut out the range after
    # verifying it.
    if content.positions is not None and len(content.positions) != size:
        await content.body.aclose()
        content = await open_(request.in_part(None))
    if request.kind is Kind.BLOB:
        return await _read_for_a_while(content, request, limit)
    return _verified(content, request, await read_all(content.body, limit))


async def _read_for_a_while(content: Content, request: DownloadRequest, limit: int) -> Content:
    """Read a blob that is small or of unknown size into memory, and verify it.

    If reading takes longer than `SIZED_S`, or the blob exceeds `limit` bytes, return a body that streams it instead:

    - If the blob's size is known, that body still hashes it, and fails before the last chunk if the hash is wrong.
    - If the size is unknown, the blob may be large, so only the runtime verifies it.
    """
    clock = asyncio.get_running_loop().time
    until = clock() + SIZED_S
    size = content.descriptor.size
    # `content` has the whole blob. `positions` are the bytes of it that the client wants, or None without a size.
    positions = request.range.resolve(size) if request.range and size is not None else content.positions
    begun = bytearray()
    chunks = read_chunks(content.body)
    try:
        async for chunk in chunks:
            begun += chunk
            has_read_enough = clock() >= until or (request.saves_memory and len(begun) > IN_MEMORY_BYTES_MAX)
            is_complete = len(begun) == size and request.saves_memory  # streaming would save nothing now
            # After the deadline, still read up to the start of the requested range, so that the streamed body can
            # deliver its first byte at once.
            if len(begun) > limit or (
                has_read_enough and not is_complete and len(begun) > (positions or range(1)).start
            ):
                rest = _PartlyReadBody(begun, chunks, content.body)
                body = rest if positions is None else _HashedBody(rest, request.digest, positions)
                return replace(content, positions=positions, body=body)
    except BaseException:
        await chunks.aclose()
        await content.body.aclose()
        raise
    await content.body.aclose()
    return _verified(content, request, bytes(begun))


def _verified(content: Content, request: Request, data: bytes) -> Content:
    if not request.digest.matches(data):
        raise CorruptError(f"{len(data)} bytes from {content.holder or content.origin} are not {request.digest}")
    positions, body = part_in_memory(data, request)
    media_type = content.descriptor.media_type
    if request.kind is Kind.MANIFEST:
        media_type = read_manifest_type(media_type, data) or media_type
    return replace(
        content,
        descriptor=replace(content.descriptor, media_type=media_type, size=len(data)),
        positions=positions,
        body=body,
    )


def read_manifest_type(said: str, data: bytes) -> str | None:
    """Return the media type of the manifest in `data`, or None if it is not a manifest.

    `said` is the type that the server reported. It is used if it is a manifest type and `data` starts like a JSON
    object. Otherwise the type is derived from `data`.
    """
    own = manifest_media_type(data)
    return said if is_manifest_type(said) and data.lstrip().startswith(b"{") else own


class _PartlyReadBody:
    """The bytes that were already read from a body, and then its rest."""

    def __init__(self, begun: bytearray, rest: AsyncGenerator[bytes], body: Body) -> None:
        self._begun = begun
        self._rest = rest
        self._is_read = False
        self._body = body

    async def chunks(self) -> AsyncGenerator[bytes]:
        """Yield the chunks in order."""
        begun = bytes(self._begun)
        self._begun = bytearray()
        self._is_read = True
        async with aclosing(self._rest) as rest:
            yield begun
            async for chunk in rest:
                yield chunk

    async def aclose(self) -> None:
        """Release the source."""
        await self._body.aclose()
        if not self._is_read:  # otherwise `pieces` closes it, and may be waiting for it right now
            await self._rest.aclose()


class _HashedBody:
    """Hashes a whole body, but yields only the range `positions`. The last chunk is withheld until the digest is
    verified.
    """

    def __init__(self, body: _PartlyReadBody, digest: Digest, positions: range) -> None:
        self._body = body
        self._digest = digest
        self._positions = positions

    async def chunks(self) -> AsyncGenerator[Chunk]:
        """Yield the bytes in order. If the digest is wrong, raises `CorruptError` instead of yielding the last
        chunk.
        """
        hasher = self._digest.hasher()
        position = 0
        held = b""
        start = self._positions.start
        stop = self._positions.stop
        async with aclosing(self._body.chunks()) as chunks:
            async for chunk in chunks:
                hasher.update(chunk)
                part = chunk[max(0, start - position) : max(0, stop - position)]
                position += len(chunk)
                if part:
                    if held:
                        yield held
                    held = part
        if hasher.hexdigest() != self._digest.hex:
            raise CorruptError(f"{position} bytes are not {self._digest}")
        yield held

    async def aclose(self) -> None:
        """Release the source."""
        await self._body.aclose()
