"""Responses of real registries, caches and proxies that differ from the specification."""

import asyncio
import gzip
import json
from collections.abc import Callable
from dataclasses import replace

import pytest

from mirror.core.content import verification
from mirror.core.content.listings import ListingRequest
from mirror.core.content.source import Request, read_all
from mirror.core.errors import CorruptError, NotFoundError, RefusedError, UnavailableError
from mirror.core.oci import OCI_MANIFEST, ByteRange, Digest, Kind, Tag
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from mirror.upstream.source import Upstream
from tests.support.serving import Heard, Script, answering, scripted
from tests.support.upstreams import upstream_of
from tests.unit.upstream.scripted_layer import LAYER, REGISTRY, REPOSITORY, behind, blob, by_method, giving, read
from tests.waiting import HANG_S

MANIFEST = json.dumps({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": {}, "layers": []}).encode()
LARGE = bytes(range(256)) * 36_000
TYPE = f"Content-Type: {OCI_MANIFEST}"
HTML = b"<html>Please log in</html>"


def by_tag(**fields: object) -> Request:
    return Request(REPOSITORY, Kind.MANIFEST, Tag("v1"), **fields)  # type: ignore[arg-type]


PAGE = giving(HTML, "Content-Type: text/html")


def at(*urls: str) -> Upstream:
    """The registry at the last of these URLs, behind caches at the others; all may be redirected to."""
    others = {f"other{place}.test": (Endpoint(url),) for place, url in enumerate(urls)}
    return upstream_of(Registries({REGISTRY: tuple(Endpoint(url) for url in urls), **others}))


# Manifests


@pytest.mark.parametrize(
    "head",
    [
        *(answering(status, ["Content-Length: 0"]) for status in ("401 No", "403 No", "404 No", "405 No", "501 No")),
        answering("200 OK", [f"Docker-Content-Digest: {Digest.of(MANIFEST)}", f"Content-Length: {len(MANIFEST)}"]),
        answering("200 OK", [f"Docker-Content-Digest: {Digest.of(MANIFEST)}", TYPE]),
        answering("200 OK", [f"Docker-Content-Digest: {Digest.of(MANIFEST)}", TYPE, "Content-Length: 0"]),
        answering("200 OK", [TYPE, f"Content-Length: {len(MANIFEST)}"]),
        answering("200 OK", ["Docker-Content-Digest: 0123abcd", TYPE, f"Content-Length: {len(MANIFEST)}"]),
    ],
    ids=["401", "403", "404", "405", "501", "no type", "no length", "length 0", "no digest", "another digest"],
)
async def test_a_manifest_is_described_by_get_if_head_is_refused_or_incomplete(head: Script) -> None:
    async with scripted(by_method(head, giving(MANIFEST, TYPE))) as server, at(server.url) as upstream:
        descriptor = await upstream.resolve(by_tag())
    assert (descriptor.media_type, descriptor.digest, descriptor.size) == (
        OCI_MANIFEST,
        Digest.of(MANIFEST),
        len(MANIFEST),
    )


@pytest.mark.parametrize(
    "headers", [[], ["Content-Type: text/plain"], ["Content-Type: application/json; charset=utf-8"]]
)
async def test_a_manifests_own_media_type_is_used_if_the_registry_sends_none(headers: list[str]) -> None:
    async with scripted(giving(MANIFEST, *headers)) as server, at(server.url) as upstream:
        content = await upstream.open(by_tag().by_digest(Digest.of(MANIFEST)))
    assert content.descriptor.media_type == OCI_MANIFEST


async def test_the_refusal_of_get_is_relayed_if_head_is_refused_too() -> None:
    headers = ['WWW-Authenticate: Bearer realm="https://auth.test"', "Content-Length: 2"]
    script = by_method(answering("404 No", ["Content-Length: 0"]), answering("401 No", headers, b"{}"))
    async with scripted(script) as server, at(server.url) as upstream:
        with pytest.raises(RefusedError) as refusal:
            await upstream.resolve(by_tag())
    assert (refusal.value.status, refusal.value.body) == (401, b"{}")


async def test_a_password_that_a_head_refused_is_not_tried_again_by_a_get() -> None:
    async with scripted(answering("401 No", ["Content-Length: 0"])) as server, at(server.url) as upstream:
        with pytest.raises(RefusedError):
            await upstream.resolve(by_tag(authorization="Basic eDp5"))
    assert [heard.method for heard in server.heard] == ["HEAD"]


@pytest.mark.parametrize("headers", [[], [f"Docker-Content-Digest: {Digest.of(HTML)}"]])
async def test_a_tag_never_resolves_to_a_web_page(headers: list[str]) -> None:
    page = giving(HTML, "Content-Type: text/html; charset=utf-8", *headers)
    async with scripted(page) as server, at(server.url) as upstream:
        with pytest.raises(UnavailableError, match="no manifest"):
            await upstream.resolve(by_tag())


# Blobs


@pytest.mark.parametrize("status", ["401 No", "403 No", "405 No", "501 No"])
async def test_a_blob_whose_head_is_refused_is_described_by_its_first_byte(status: str) -> None:
    first = answering("206 Part", [f"Content-Range: bytes 0-0/{len(LAYER)}", "Content-Length: 1"], LAYER[:1])
    script = by_method(answering(status, ["Content-Length: 0"]), first)
    async with scripted(script) as server, at(server.url) as upstream:
        assert (await upstream.resolve(blob(LAYER))).size == len(LAYER)
    assert server.heard[-1].headers["Range"] == "bytes=0-0"


async def test_with_a_password_a_blob_is_asked_for_once() -> None:
    async with scripted(answering("401 No", ["Content-Length: 0"])) as server, at(server.url) as upstream:
        with pytest.raises(RefusedError):
            await upstream.resolve(blob(LAYER, authorization="Basic eDp5"))
    assert [heard.method for heard in server.heard] == ["GET"]


async def test_a_blob_whose_head_leads_to_a_link_for_get_is_described_by_its_first_byte() -> None:
    refused = answering("403 Forbidden", ["Content-Length: 0"])
    async with scripted(by_method(refused, giving(LAYER))) as storage:
        redirect = answering("307 There", [f"Location: {storage.url}/signed", "Content-Length: 0"])
        async with scripted(redirect) as server, at(storage.url, server.url) as upstream:
            assert (await upstream.resolve(blob(LAYER))).size == len(LAYER)


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["x-gzip", "gzip", "aws-chunked"])
@pytest.mark.parametrize("data", [LAYER, LARGE], ids=["small", "large"])
async def test_the_digest_decides_whether_a_layer_is_encoded(encoding: str, data: bytes) -> None:
    async with scripted(giving(data, f"Content-Encoding: {encoding}")) as server, at(server.url) as upstream:
        assert await read(upstream, blob(data, size=len(data))) == data


@pytest.mark.slow
@pytest.mark.parametrize("data", [LAYER, LARGE], ids=["small", "large"])
async def test_a_layer_that_was_encoded_on_its_way_is_refused(data: bytes) -> None:
    encoded = giving(gzip.compress(data), "Content-Encoding: gzip")
    async with scripted(encoded) as server, at(server.url) as upstream:
        for size in (None, len(data)):
            with pytest.raises(UnavailableError):
                await read(upstream, blob(data, size=size))


@pytest.mark.slow
@pytest.mark.parametrize("data", [LAYER, LARGE], ids=["small", "large"])
async def test_an_empty_response_is_refused_for_an_object_that_has_bytes(data: bytes) -> None:
    async with scripted(giving(b"")) as server, at(server.url) as upstream:
        for size in (None, len(data)):
            with pytest.raises(UnavailableError):
                await upstream.open(blob(data, size=size))


async def test_an_empty_object_is_served() -> None:
    async with scripted(giving(b"")) as server, at(server.url) as upstream:
        assert await read(upstream, blob(b"")) == b""


@pytest.mark.parametrize("size", [None, len(LARGE)])
async def test_a_range_of_an_object_of_known_size_is_requested_with_its_end(size: int | None) -> None:
    """Some proxies refuse `bytes=N-`, and serve `bytes=N-M`."""
    start = len(LARGE) - 10
    headers = [f"Content-Range: bytes {start}-{len(LARGE) - 1}/{len(LARGE)}", "Content-Length: 10"]
    async with scripted(answering("206 Part", headers, LARGE[start:])) as server, at(server.url) as upstream:
        assert await read(upstream, blob(LARGE, size=size, range=ByteRange.starting_at(start))) == LARGE[start:]
    assert server.heard[0].headers["Range"] == f"bytes={start}-{len(LARGE) - 1 if size else ''}"


# Caches in front of the registry


async def silent(_: Heard, writer: asyncio.StreamWriter) -> None:
    """A length, and no body."""
    writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(LARGE)}\r\n\r\n".encode())


BAD_CACHES: dict[str, Callable[[bytes], Script]] = {
    "a page": lambda _: PAGE,
    "wrong bytes": lambda data: giving(bytes(len(data))),
    "nothing": lambda _: giving(b""),
    "a length without a body": lambda _: silent,
    "the beginning": lambda data: giving(data[:1000]),
}


@pytest.mark.parametrize("cache", BAD_CACHES.values(), ids=BAD_CACHES.keys())
async def test_the_next_endpoint_is_asked_after_a_caches_bad_response(cache: Callable[[bytes], Script]) -> None:
    async with scripted(cache(LAYER)) as bad, scripted(giving(LAYER)) as good, at(bad.url, good.url) as upstream:
        for hashes in (False, True):
            assert await read(upstream, blob(LAYER, hashes=hashes, size=len(LAYER))) == LAYER


@pytest.mark.slow
@pytest.mark.parametrize("cache", [name for name in BAD_CACHES if name != "wrong bytes"])
async def test_the_next_endpoint_is_asked_after_a_caches_bad_response_for_a_large_layer(cache: str) -> None:
    async with scripted(BAD_CACHES[cache](LARGE)) as bad, scripted(giving(LARGE)) as good:
        async with at(bad.url, good.url) as upstream:
            assert await read(upstream, blob(LARGE, size=len(LARGE))) == LARGE


async def test_no_cache_is_asked_for_a_suspect_blob() -> None:
    """Wrong bytes of a large layer are found only when the runtime commits it."""
    async with scripted(giving(bytes(len(LARGE)))) as bad, scripted(giving(LARGE)) as good:
        async with at(bad.url, good.url) as upstream:
            assert await read(upstream, blob(LARGE, size=len(LARGE), past_mirrors=True)) == LARGE
    assert bad.heard == []


async def test_the_next_endpoint_is_asked_after_a_caches_bad_response_for_a_tag() -> None:
    async with scripted(PAGE) as bad, scripted(giving(MANIFEST, TYPE)) as good, at(bad.url, good.url) as upstream:
        assert (await upstream.resolve(by_tag())).digest == Digest.of(MANIFEST)


async def test_a_client_can_log_in_at_a_cache_that_replaces_the_registry() -> None:
    headers = ['WWW-Authenticate: Basic realm="cache"', "Content-Length: 0"]

    async def guarded(heard: Heard, writer: asyncio.StreamWriter) -> None:
        script = giving(LAYER) if "Authorization" in heard.headers else answering("401 No", headers)
        await script(heard, writer)

    async with scripted(guarded) as cache:
        taken = {"_default": ExistingHosts((Endpoint(cache.url),), replaces_registry=True)}
        async with upstream_of(Registries({}, taken)) as upstream:
            with pytest.raises(RefusedError) as refusal:
                await upstream.open(blob(LAYER))
            assert ("WWW-Authenticate", 'Basic realm="cache"') in refusal.value.headers
            assert await read(upstream, blob(LAYER, authorization="Basic eDp5")) == LAYER
    assert all(heard.path.endswith(f"?ns={REGISTRY}") for heard in cache.heard)


def wanting(login: str, script: Script) -> Script:
    """Requires this Authorization header, and challenges all other requests."""
    challenge = ['WWW-Authenticate: Bearer realm="https://cache.test/token"', "Content-Length: 0"]

    async def guarded(heard: Heard, writer: asyncio.StreamWriter) -> None:
        is_let_in = heard.headers.get("Authorization") == login
        await (script if is_let_in else answering("401 No", challenge))(heard, writer)

    return guarded


@pytest.mark.parametrize("login", ["Bearer of-the-cache", "Basic eDp5"])
async def test_a_client_logs_in_at_a_cache_as_it_would_without_the_mirror(login: str) -> None:
    async with scripted(wanting(login, giving(LAYER))) as cache, scripted(giving(LAYER)) as registry:
        async with behind(cache.url, registry.url) as upstream:
            with pytest.raises(RefusedError) as refusal:
                await upstream.open(blob(LAYER))
            assert ("WWW-Authenticate", 'Bearer realm="https://cache.test/token"') in refusal.value.headers
            for _ in range(2):
                assert await read(upstream, blob(LAYER, authorization=login)) == LAYER
    assert registry.heard == []


async def test_a_token_of_the_cache_is_not_shown_to_the_registry() -> None:
    missing = answering("404 No", ["Content-Length: 0"])
    async with scripted(wanting("Bearer a", missing)) as cache, scripted(wanting("Bearer b", PAGE)) as registry:
        async with behind(cache.url, registry.url) as upstream:
            for past_mirrors in (False, True):
                with pytest.raises(RefusedError) as refusal:
                    await upstream.open(blob(LAYER, authorization="Bearer a", past_mirrors=past_mirrors))
                assert not refusal.value.has_challenge, "the runtime would answer that of the cache again"
            request = blob(LAYER, authorization="Bearer a")
            for ask in (
                upstream.list(ListingRequest(request.repository, None, (), request.authorization)),
                upstream.authorize(request),
                upstream.greet(request.repository.registry, request.authorization),
            ):
                with pytest.raises(RefusedError):
                    await ask
    assert [heard.headers.get("Authorization") for heard in registry.heard] == [None] * 5


async def test_a_token_of_the_registry_is_not_shown_to_a_cache() -> None:
    answers = iter([answering("404 No", ["Content-Length: 0"]), wanting("Bearer a", PAGE)])

    async def cache(heard: Heard, writer: asyncio.StreamWriter) -> None:
        await next(answers)(heard, writer)

    async with scripted(cache) as first, scripted(wanting("Bearer b", giving(LAYER))) as registry:
        async with behind(first.url, registry.url) as upstream:
            assert await read(upstream, blob(LAYER, authorization="Bearer b")) == LAYER
            with pytest.raises(NotFoundError, match="no credentials"):
                await upstream.open(blob(LAYER, authorization="Bearer b"))
    assert [heard.headers.get("Authorization") for heard in first.heard] == [None, None]


# Redirects and headers


@pytest.mark.parametrize(
    "link",
    [
        "/file?Credential=KEY%2F20261218%2Fs3&Signature=a%2Bb%3D",
        "/it%27s/file?Signature=ab",
        "/a%3Ab/c%2Fd?e=2026-12-18T17%3A40%3A00Z&f=a+b%20c&g=%7E~&h",
        "/team's/(a)*!?x=[1]&y={2}|",
    ],
)
@pytest.mark.parametrize("host", ["", "http://other.test"])
async def test_a_redirect_is_followed_byte_for_byte(link: str, host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def lead(heard: Heard, writer: asyncio.StreamWriter) -> None:
        redirect = answering("307 There", [f"Location: {host}{link}", "Content-Length: 0"])
        await (redirect if "/v2/" in heard.path else giving(LAYER))(heard, writer)

    async with scripted(lead) as server:
        if host:  # a proxy receives the whole URL
            monkeypatch.setenv("HTTP_PROXY", server.url)
        async with at("http://registry.test" if host else server.url) as upstream:
            assert await read(upstream, blob(LAYER)) == LAYER
    assert server.heard[-1].path == host + link


@pytest.mark.parametrize("length", [9_000, 64_000])
async def test_long_headers_are_read(length: int) -> None:
    headers = [f"X-Long: {'x' * length}", *(f"X-Many-{number}: 1" for number in range(200))]
    async with scripted(giving(LAYER, *headers)) as server, at(server.url) as upstream:
        assert await read(upstream, blob(LAYER)) == LAYER


async def test_the_registry_sees_which_client_asks() -> None:
    async def gate(heard: Heard, writer: asyncio.StreamWriter) -> None:
        known = heard.headers.get("User-Agent", "").startswith("containerd/")
        script = giving(LAYER) if known else answering("403 Who are you?", ["Content-Length: 0"])
        await script(heard, writer)

    async with scripted(gate) as server, at(server.url) as upstream:
        assert await read(upstream, blob(LAYER, user_agent="containerd/2.1.9")) == LAYER
        with pytest.raises(RefusedError):
            await upstream.open(blob(LAYER))


# Lists


def tags(count: int) -> bytes:
    return json.dumps(
        {"name": "team/app", "tags": [f"main-{number:06}-{'a' * 40}" for number in range(count)]}
    ).encode()


@pytest.mark.slow
async def test_a_list_of_80_000_tags_comes_whole() -> None:
    async with scripted(giving(tags(80_000), "Content-Type: application/json")) as server, at(server.url) as upstream:
        assert (await upstream.list(ListingRequest(REPOSITORY))).body == tags(80_000)


async def test_a_list_comes_without_a_byte_order_mark() -> None:
    async with scripted(giving(b"\xef\xbb\xbf" + tags(5))) as server, at(server.url) as upstream:
        assert (await upstream.list(ListingRequest(REPOSITORY))).body == tags(5)


@pytest.mark.parametrize("encoding", ["gzip", "x-gzip", "GZIP", "deflate"])
async def test_a_compressed_list_is_read(encoding: str) -> None:
    data = gzip.compress(tags(50)) if "gzip" in encoding.lower() else __import__("zlib").compress(tags(50))
    async with scripted(giving(data, f"Content-Encoding: {encoding}")) as server, at(server.url) as upstream:
        assert (await upstream.list(ListingRequest(REPOSITORY))).body == tags(50)


async def test_warnings_of_the_registry_about_a_list_are_passed_on() -> None:
    warnings = ['Warning: 299 - "this repository is archived"', 'Warning: 299 - "and will go"']
    async with scripted(giving(tags(1), *warnings)) as server, at(server.url) as upstream:
        listing = await upstream.list(ListingRequest(REPOSITORY))
    assert listing.headers("/", ())["Warning"] == '299 - "this repository is archived", 299 - "and will go"'


# Slow registries


@pytest.mark.parametrize("part", [None, ByteRange(1000, None), ByteRange(10, 19)])
async def test_a_slow_small_layer_is_streamed_before_it_is_complete(
    part: ByteRange | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verification, "SIZED_S", 0)
    goes_on = asyncio.Event()

    async def slowly(_: Heard, writer: asyncio.StreamWriter) -> None:
        writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(LAYER)}\r\n\r\n".encode() + LAYER[:2000])
        await writer.drain()
        await goes_on.wait()
        writer.write(LAYER[2000:])

    async with scripted(slowly) as server, at(server.url) as upstream:
        for data in (LAYER, bytes(len(LAYER))):
            goes_on.clear()
            async with asyncio.timeout(HANG_S):
                content = await upstream.open(replace(blob(data), range=part))
            goes_on.set()
            positions = (part or ByteRange()).resolve(len(LAYER))
            assert content.positions == positions
            if data == LAYER:
                assert await read_all(content.body, len(LAYER)) == LAYER[positions.start : positions.stop]
            else:
                with pytest.raises(CorruptError):
                    await read_all(content.body, len(LAYER))
