"""Bytes from registries are counted, and each refusal is noted in its request's trace."""

import pytest

from mirror.core.content.source import Request, read_all
from mirror.core.content.trace import StepKind
from mirror.core.errors import SourceError
from mirror.core.oci import Digest, Kind, Repository, Tag
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.serving import answering, scripted
from tests.support.upstreams import upstream_of

DATA = b"a blob"
DIGEST = Digest.of(DATA)
REPOSITORY = Repository("registry.test", "lib/app")


@pytest.mark.parametrize(
    ("status", "noted"),
    [
        ("404 Not Found", StepKind.ABSENT),
        ("401 Unauthorized", StepKind.REFUSED),
        ("429 Too Many Requests", StepKind.OVER_QUOTA),
        ("500 Internal Server Error", StepKind.UNAVAILABLE),
    ],
)
async def test_a_refusal_is_noted_for_every_kind_of_request(status: str, noted: StepKind) -> None:
    async with (
        scripted(answering(status, ["Content-Length: 0"])) as server,
        upstream_of(Registries({"registry.test": (Endpoint(server.url),)})) as upstream,
    ):
        for ask in (upstream.resolve, upstream.authorize, upstream.open):
            request = Request(REPOSITORY, Kind.MANIFEST, Tag("v1"))
            with pytest.raises(SourceError):
                await ask(request)
            assert [(step.what, step.source) for step in request.trace.steps] == [(noted, "upstream")]


async def test_bytes_are_counted_once() -> None:
    fetched: list[tuple[str, int]] = []
    async with (
        scripted(answering("200 OK", [f"Content-Length: {len(DATA)}"], DATA)) as server,
        upstream_of(
            Registries({"registry.test": (Endpoint(server.url),)}),
            fetched=lambda registry, size: fetched.append((registry, size)),
        ) as upstream,
    ):
        request = Request(REPOSITORY, Kind.BLOB, DIGEST)
        content = await upstream.open(request)
        assert await read_all(content.body, 100) == DATA
    assert fetched == [("registry.test", len(DATA))]
    assert request.trace.steps == []
