"""Small objects are verified before their first byte is sent, and so are empty responses."""

from __future__ import annotations

import pytest

from mirror.core.content.source import Content, MemoryBody, Request, read_all
from mirror.core.content.verification import open_verified
from mirror.core.errors import CorruptError
from mirror.core.oci import OCI_MANIFEST, ByteRange, Descriptor, Digest, Kind, Repository


def asked(kind: Kind, digest: Digest, part: ByteRange | None = None) -> Request:
    return Request(Repository("registry.test", "lib/app"), kind, digest, part)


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
