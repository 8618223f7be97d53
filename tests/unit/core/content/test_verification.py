"""Small objects are verified before their first byte is sent, and so are empty responses."""

import asyncio
import json
from contextlib import nullcontext
from dataclasses import replace

import pytest

from mirror.core.content.download_request import DownloadRequest
from mirror.core.content.source import Content, MemoryBody, Request, read_all
from mirror.core.content.verification import IN_MEMORY_BYTES_MAX, SIZED_S, open_verified, read_manifest_type
from mirror.core.errors import CorruptError
from mirror.core.oci import OCI_MANIFEST, ByteRange, Descriptor, Digest, Kind, Repository
from tests.support.simulated_time import run


def asked(kind: Kind, digest: Digest, part: ByteRange | None = None) -> Request:
    return DownloadRequest(Repository("registry.test", "lib/app"), kind, digest, part)


async def nothing(request: Request) -> Content:
    """A source that answers 200 with an empty body."""
    return Content(Descriptor(OCI_MANIFEST, request.digest, 0), range(0), MemoryBody(b""), "upstream")


@pytest.mark.parametrize("kind", Kind)
@pytest.mark.parametrize("part", [None, ByteRange(0, None)])
async def test_an_empty_body_is_accepted_only_for_the_empty_object(kind: Kind, part: ByteRange | None) -> None:
    with pytest.raises(CorruptError):
        await open_verified(nothing, asked(kind, Digest.of(b"a layer"), part))
    content = await open_verified(nothing, asked(kind, Digest.of(b""), part))
    assert await read_all(content.body, 1) == b""


async def test_a_range_beyond_the_end_is_not_reported_as_corrupt() -> None:
    async def beyond(request: Request) -> Content:
        return Content(Descriptor(OCI_MANIFEST, request.digest, 7), range(0), MemoryBody(b""), "upstream")

    content = await open_verified(beyond, asked(Kind.BLOB, Digest.of(b"a layer"), ByteRange(9, None)))
    assert content.positions == range(0)


def sending(body, size, media_type=OCI_MANIFEST, origin="upstream", holder=""):
    """Return a source that ignores ranges, and sends this body for any digest."""

    async def open_(request: Request) -> Content:
        positions = None if size is None else range(size)
        return Content(Descriptor(media_type, request.digest, size), positions, body, origin, holder)

    return open_


class SlowBody:
    """Sends one byte at a time, each later than a blob may take to be verified first."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.sent = 0
        self.is_closed = False

    async def chunks(self):
        for byte in self.data:
            await asyncio.sleep(SIZED_S + 1)
            self.sent += 1
            yield bytes([byte])

    async def aclose(self) -> None:
        self.is_closed = True


@pytest.mark.parametrize(("origin", "holder", "named"), [("peer", "node-b", "node-b"), ("upstream", "", "upstream")])
async def test_the_error_for_wrong_bytes_names_their_source(origin: str, holder: str, named: str) -> None:
    source = sending(MemoryBody(b"wrong"), 5, origin=origin, holder=holder)
    with pytest.raises(CorruptError, match=f"5 bytes from {named} are not"):
        await open_verified(source, asked(Kind.BLOB, Digest.of(b"right")))


async def test_a_large_manifest_is_verified_first_even_if_it_goes_into_a_transfer() -> None:
    wrong = bytes(IN_MEMORY_BYTES_MAX + 1)
    request = replace(asked(Kind.MANIFEST, Digest.of(b"right")), hashes=True)
    with pytest.raises(CorruptError):
        await open_verified(sending(MemoryBody(wrong), len(wrong)), request)


async def test_a_range_is_cut_from_a_blob_of_unknown_size() -> None:
    request = asked(Kind.BLOB, Digest.of(b"a layer"), ByteRange(2, 4))
    content = await open_verified(sending(MemoryBody(b"a layer"), None), request)
    assert await read_all(content.body, 7) == b"lay"


async def test_a_manifest_whose_bytes_show_no_type_keeps_the_type_that_its_source_reported() -> None:
    source = sending(MemoryBody(b"{}"), 2, "application/vnd.example+json")
    content = await open_verified(source, asked(Kind.MANIFEST, Digest.of(b"{}")))
    assert content.descriptor.media_type == "application/vnd.example+json"


def test_a_web_page_is_not_a_manifest_even_if_the_server_says_so() -> None:
    assert read_manifest_type(OCI_MANIFEST, b"<html>Please log in.</html>") is None


@pytest.mark.parametrize(("part", "read_first", "wanted"), [(None, 1, b"a layer"), (ByteRange(2, 4), 3, b"lay")])
def test_a_slow_blob_is_streamed_as_soon_as_the_first_requested_byte_has_arrived(part, read_first, wanted) -> None:
    async def pull() -> None:
        body = SlowBody(b"a layer")
        content = await open_verified(sending(body, 7), asked(Kind.BLOB, Digest.of(b"a layer"), part))
        assert body.sent == read_first
        assert await read_all(content.body, 7) == wanted

    run(pull())


def test_a_slow_blob_can_be_closed_while_its_reader_waits_for_bytes() -> None:
    async def pull() -> None:
        body = SlowBody(b"a layer")
        content = await open_verified(sending(body, 7), asked(Kind.BLOB, Digest.of(b"a layer")))
        reader = asyncio.create_task(read_all(content.body, 7))
        await asyncio.sleep(1)
        await content.body.aclose()
        assert body.is_closed
        reader.cancel()
        await asyncio.wait([reader])

    run(pull())


@pytest.mark.parametrize("hashes", [False, True])
async def test_a_blob_of_medium_size_is_left_unverified_only_for_a_caller_that_hashes_it(hashes: bool) -> None:
    wrong = bytes(IN_MEMORY_BYTES_MAX + 1)
    request = replace(asked(Kind.BLOB, Digest.of(b"right")), hashes=hashes)
    with nullcontext() if hashes else pytest.raises(CorruptError):
        await open_verified(sending(MemoryBody(wrong), len(wrong)), request)


@pytest.mark.parametrize(("kind", "media_type"), [(Kind.MANIFEST, OCI_MANIFEST), (Kind.BLOB, "text/plain")])
async def test_only_a_manifest_gets_its_type_from_its_bytes(kind: Kind, media_type: str) -> None:
    data = json.dumps({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": {}, "layers": []}).encode()
    content = await open_verified(sending(MemoryBody(data), len(data), "text/plain"), asked(kind, Digest.of(data)))
    assert content.descriptor.media_type == media_type


class WatchedBody(SlowBody):
    """Begins after `delay_s`, and records whether its reader has ended."""

    has_ended = False
    delay_s = 0

    async def chunks(self):
        try:
            await asyncio.sleep(self.delay_s)
            for byte in self.data:
                yield bytes([byte])
        finally:
            self.has_ended = True


@pytest.mark.parametrize("delay_s", [0, SIZED_S + 1], ids=["verified first", "streamed and never read"])
def test_the_source_of_a_blob_is_released(delay_s: float) -> None:
    async def pull() -> None:
        body = WatchedBody(b"ab")
        body.delay_s = delay_s
        content = await open_verified(sending(body, 2), asked(Kind.BLOB, Digest.of(b"ab")))
        await content.body.aclose()
        assert (body.is_closed, body.has_ended) == (True, True)

    run(pull())


class PartsBody:
    """Sends its parts at once, and counts them."""

    def __init__(self, parts: list[bytes]) -> None:
        self.parts = parts
        self.sent = 0

    async def chunks(self):
        for part in self.parts:
            self.sent += 1
            yield part

    async def aclose(self) -> None:
        pass


@pytest.mark.parametrize(("saves_memory", "read_first"), [(False, 8), (True, 2)])
async def test_without_spare_memory_a_small_blob_is_streamed(saves_memory: bool, read_first: int) -> None:
    body = PartsBody([bytes(IN_MEMORY_BYTES_MAX)] * 8)
    data = b"".join(body.parts)
    request = replace(asked(Kind.BLOB, Digest.of(data)), saves_memory=saves_memory)
    content = await open_verified(sending(body, len(data)), request)
    assert body.sent == read_first
    assert await read_all(content.body, len(data)) == data


async def test_without_spare_memory_a_wrong_blob_is_never_completed() -> None:
    request = replace(asked(Kind.BLOB, Digest.of(b"right")), saves_memory=True)
    parts = [bytes(IN_MEMORY_BYTES_MAX)] * 3
    content = await open_verified(sending(PartsBody(parts), 3 * IN_MEMORY_BYTES_MAX), request)
    with pytest.raises(CorruptError):
        await read_all(content.body, 3 * IN_MEMORY_BYTES_MAX)
    with pytest.raises(CorruptError):  # a blob that is already in memory is still verified first
        await open_verified(sending(PartsBody(parts[:2]), 2 * IN_MEMORY_BYTES_MAX), request)


async def test_a_clients_own_request_is_verified_too() -> None:
    request = Request(Repository("registry.test", "lib/app"), Kind.BLOB, Digest.of(b"right"))
    with pytest.raises(CorruptError):
        await open_verified(sending(MemoryBody(b"wrong"), 5), request)


def test_the_response_for_a_slow_blob_does_not_wait_until_the_source_ends_its_body() -> None:
    class LingeringBody(SlowBody):
        async def chunks(self):
            yield await asyncio.sleep(SIZED_S + 1, self.data)
            await asyncio.sleep(60)

    async def pull() -> None:
        async with asyncio.timeout(SIZED_S + 2):
            content = await open_verified(sending(LingeringBody(b"ab"), 2), asked(Kind.BLOB, Digest.of(b"ab")))
        assert await read_all(content.body, 2) == b"ab"

    run(pull())
