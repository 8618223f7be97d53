"""A source that reports another size than the manifest is skipped."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

import pytest

from mirror.core.content import expected_sizes
from mirror.core.content.expected_sizes import ExpectedSizes
from mirror.core.content.source import Content, MemoryBody, Request, read_all
from mirror.core.errors import UnavailableError
from mirror.core.oci import (
    DOCKER_LIST,
    DOCKER_MANIFEST,
    OCI_INDEX,
    OCI_MANIFEST,
    OCTET_STREAM,
    ByteRange,
    Descriptor,
    Digest,
    Kind,
    Repository,
)
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.serving import answering, scripted
from tests.support.upstreams import upstream_of

LAYER, CONFIG = Digest.of(b"layer"), Digest.of(b"config")
SIZE = 20_000_000
MANIFEST = json.dumps(
    {
        "mediaType": OCI_MANIFEST,
        "config": {"digest": str(CONFIG), "size": 7},
        "layers": [{"digest": str(LAYER), "size": SIZE}],
    }
).encode()
REPOSITORY, OTHER = Repository("registry.test", "lib/app"), Repository("registry.test", "lib/other")


def asked(digest: Digest, kind: Kind = Kind.BLOB, repository: Repository = REPOSITORY) -> Request:
    return Request(repository, kind, digest)


@dataclass
class Source:
    """Serves a manifest, and records the expected size in each request."""

    origin: str = "upstream"
    media_type: str = OCI_MANIFEST
    sizes: list[int | None] = field(default_factory=list)

    async def resolve(self, request: Request) -> Descriptor:
        return Descriptor(OCTET_STREAM, request.digest, None)

    async def open(self, request: Request) -> Content:
        self.sizes.append(request.size)
        data = MANIFEST if request.kind is Kind.MANIFEST else b"some bytes"
        positions = request.range.resolve(len(data)) if request.range else range(len(data))
        body = MemoryBody(data[positions.start : positions.stop])
        return Content(Descriptor(self.media_type, request.digest, len(data)), positions, body, self.origin)


class Sized:
    """Wraps a source, and adds the sizes from its manifests to each request."""

    def __init__(self, source, expect):
        self._source = source
        self._sizes = ExpectedSizes(expect)

    async def open(self, request: Request) -> Content:
        return await self._sizes.learn(request, await self._source.open(self._sizes.expected(request)))


def ignore(request: Request, digests: Iterable[Digest]) -> None:
    """Ignore the objects that a manifest lists."""


async def test_the_sizes_in_a_manifest_apply_in_its_repository() -> None:
    source = Source()
    sized = Sized(source, ignore)
    await sized.open(asked(LAYER))
    manifest = await sized.open(asked(Digest.of(MANIFEST), Kind.MANIFEST))
    assert await read_all(manifest.body, len(MANIFEST)) == MANIFEST
    for request in (asked(LAYER), asked(CONFIG), asked(LAYER, repository=OTHER)):
        await sized.open(request)
    assert source.sizes == [None, None, SIZE, 7, None]


@pytest.mark.parametrize("media_type", [OCI_MANIFEST, DOCKER_MANIFEST, OCI_INDEX, DOCKER_LIST])
async def test_the_objects_of_an_image_are_expected_next(media_type: str) -> None:
    expected: list[tuple[Request, list[Digest]]] = []
    sized = Sized(Source(media_type=media_type), lambda request, digests: expected.append((request, list(digests))))
    request = asked(Digest.of(MANIFEST), Kind.MANIFEST)
    await sized.open(request)
    is_image = media_type in (OCI_MANIFEST, DOCKER_MANIFEST)
    assert expected == ([(replace(request, size=None), [CONFIG, LAYER])] if is_image else [])


async def test_a_partial_manifest_is_not_parsed() -> None:
    source = Source()
    sized = Sized(source, ignore)
    await sized.open(asked(Digest.of(MANIFEST), Kind.MANIFEST).in_part(ByteRange(0, 9)))
    await sized.open(asked(LAYER))
    assert source.sizes == [None, None]


@pytest.mark.slow
async def test_the_number_of_remembered_sizes_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    manifest = json.loads(MANIFEST)
    manifest["layers"] += [{"digest": f"sha256:{n:064}", "size": 1} for n in range(expected_sizes.SIZES_MAX - 1)]
    monkeypatch.setitem(globals(), "MANIFEST", json.dumps(manifest).encode())
    source = Source()
    sized = Sized(source, ignore)
    await sized.open(asked(Digest.of(MANIFEST), Kind.MANIFEST))
    await sized.open(asked(CONFIG))
    await sized.open(asked(LAYER))
    assert source.sizes == [None, None, SIZE]


@pytest.mark.parametrize("length", [SIZE - 1, SIZE + 1])
async def test_a_registry_that_reports_another_size_is_not_read(length: int) -> None:
    head = [f"Content-Length: {length}"]
    async with scripted(answering("200 OK", head, b"x" * 100)) as server:
        async with upstream_of(Registries({"registry.test": (Endpoint(server.url),)})) as upstream:
            request = Request(REPOSITORY, Kind.BLOB, LAYER, size=SIZE)
            with pytest.raises(UnavailableError, match=f"{length} bytes"):
                await upstream.open(request)
