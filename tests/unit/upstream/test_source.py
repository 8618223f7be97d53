"""The registry gets each request as the client sent it, and each of its possible responses has a defined result."""

import asyncio
import errno
import gzip
import hashlib
import ssl
from base64 import b64encode
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import patch

import pytest
import trustme

from mirror.core.content import verification
from mirror.core.content.listings import ListingRequest
from mirror.core.content.source import Request, read_all
from mirror.core.errors import CorruptError, RefusedError, UnavailableError, UnusableError
from mirror.core.oci import (
    ACCEPT,
    DOCKER_LIST,
    DOCKER_MANIFEST,
    JSON_VALUES_MAX,
    MANIFEST_BYTES_MAX,
    ByteRange,
    Digest,
    Kind,
    Repository,
    Tag,
)
from mirror.upstream import sender
from mirror.upstream import source as upstream_module
from mirror.upstream.challenge import Challenge
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from mirror.upstream.error_responses import REDIRECTED_HEADER, REFUSAL_BYTES_MAX, InconclusiveError, OutageError
from mirror.upstream.source import HASHED_BYTES_MAX
from tests.support.ports import free_port
from tests.support.serving import HOST, Heard, Script, answering, scripted
from tests.support.upstreams import upstream_of
from tests.unit.upstream.scripted_registry import BLOB, DIGEST, NAMED, REGISTRY, REPOSITORY, TYPE, upstream_at, wanted
from tests.waiting import HANG_S

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator
    from pathlib import Path

MANIFEST = b'{"config": {}, "layers": []}'


async def test_the_clients_authorization_is_forwarded_and_no_other_credentials_are() -> None:
    async with scripted(answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)) as server:
        async with upstream_at(server.url) as upstream:
            content = await upstream.open(wanted(authorization="Bearer token", accept="a/b, c/d"))
            assert await read_all(content.body, 1000) == BLOB
    (heard,) = server.heard
    assert heard.path == f"/v2/lib/app/blobs/{DIGEST}"
    assert heard.headers["authorization"] == "Bearer token"
    assert heard.headers["accept"] == "a/b, c/d"
    assert heard.headers["accept-encoding"] == "identity"
    assert "range" not in heard.headers
    assert "Bearer" not in repr(wanted(authorization="Bearer token"))


@pytest.mark.parametrize("accept", ["", "*/*", DOCKER_MANIFEST, DOCKER_LIST, f"{DOCKER_LIST}, {DOCKER_MANIFEST}"])
async def test_a_clients_accept_header_does_not_choose_the_manifest_that_all_nodes_learn(accept: str) -> None:
    async with scripted(
        answering("200 OK", [NAMED, f"Content-Type: {DOCKER_LIST}", "Content-Length: 1"], b"0")
    ) as server:
        async with upstream_at(server.url) as upstream:
            await upstream.resolve(Request(REPOSITORY, Kind.MANIFEST, Tag("v1"), accept=accept))
    assert {each.headers["accept"] for each in server.heard} == {ACCEPT}


async def test_credentials_in_files_on_the_node_are_not_used(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    netrc = tmp_path / "netrc"
    netrc.write_text(f"machine {HOST} login operator password secret\n")
    monkeypatch.setenv("NETRC", str(netrc))
    async with scripted(answering("200 OK", [NAMED, "Content-Length: 1"], b"0")) as server:
        async with upstream_at(server.url) as upstream:
            for authorization in (None, "Bearer token"):
                await upstream.authorize(wanted(authorization=authorization))
    assert [heard.headers.get("authorization") for heard in server.heard] == [None, "Bearer token"]


async def test_a_proxy_gets_only_the_credentials_of_its_url(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    netrc = tmp_path / "netrc"
    netrc.write_text(f"machine {HOST} login other password other\n")
    monkeypatch.setenv("NETRC", str(netrc))
    async with scripted(answering("200 OK", [NAMED, "Content-Length: 1"], b"0")) as proxy:
        for credentials in ("", "proxy:secret@"):
            monkeypatch.setenv("http_proxy", proxy.url.replace("://", f"://{credentials}"))
            async with upstream_at("http://registry.test") as upstream:
                await upstream.authorize(wanted())
    expected = [None, f"Basic {b64encode(b'proxy:secret').decode()}"]
    assert [heard.headers.get("proxy-authorization") for heard in proxy.heard] == expected


async def test_a_challenge_is_relayed_whole() -> None:
    challenge = (
        'Bearer realm="https://auth.test/token",service="s",scope="repository:lib/app:pull",error="invalid_token"'
    )
    body = b'{"errors":[{"code":"UNAUTHORIZED"}]}'
    headers = [f"WWW-Authenticate: {challenge}", "WWW-Authenticate: Basic realm=x", f"Content-Length: {len(body)}"]
    async with scripted(answering("401 Unauthorized", headers, body)) as server, upstream_at(server.url) as upstream:
        with pytest.raises(RefusedError) as refusal:
            await upstream.open(wanted())
    assert refusal.value.status == 401
    assert refusal.value.body == body
    values = [value for name, value in refusal.value.headers if name == "WWW-Authenticate"]
    assert values == [challenge, "Basic realm=x"]


@pytest.mark.parametrize("status", ["400 Bad Request", "403 Forbidden", "404 Not Found", "410 Gone"])
async def test_a_refusal_is_relayed(status: str) -> None:
    async with scripted(answering(status, ["Content-Length: 2"], b"no")) as server, upstream_at(server.url) as upstream:
        with pytest.raises(RefusedError, match=status[:3]):
            await upstream.open(wanted())


@pytest.mark.parametrize("status", ["429 Too Many Requests", "500 Oops", "502 Bad Gateway", "503 No", "204 Nothing"])
async def test_a_failing_registry_is_unavailable_and_never_a_429(status: str) -> None:
    async with scripted(answering(status, ["Content-Length: 0"])) as server, upstream_at(server.url) as upstream:
        with pytest.raises(UnavailableError, match=status[:3]):
            await upstream.open(wanted())


def in_two_parts(status: str, body: bytes) -> Script:
    """A response whose body arrives in two segments."""

    async def script(_: Heard, writer: asyncio.StreamWriter) -> None:
        head = f"HTTP/1.1 {status}\r\nWWW-Authenticate: Bearer\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write(head.encode() + body[:10])
        await writer.drain()
        await asyncio.sleep(0.05)
        writer.write(body[10:])

    return script


async def test_a_refusal_that_comes_in_parts_is_relayed_whole() -> None:
    body = b'{"errors":[{"code":"DENIED","message":"no"}]}'
    async with scripted(in_two_parts("403 Forbidden", body)) as server, upstream_at(server.url) as upstream:
        with pytest.raises(RefusedError) as refusal:
            await upstream.open(wanted())
    assert refusal.value.body == body


async def test_a_challenge_with_too_large_a_body_comes_without_it() -> None:
    body = b"x" * (REFUSAL_BYTES_MAX + 1)
    async with scripted(in_two_parts("401 Unauthorized", body)) as server, upstream_at(server.url) as upstream:
        with pytest.raises(RefusedError) as refusal:
            await upstream.open(wanted())
    assert (refusal.value.status, refusal.value.body) == (401, b"")
    assert ("WWW-Authenticate", "Bearer") in refusal.value.headers


async def test_a_refusal_whose_body_trickles_in_comes_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_module, "READ_TIMEOUT_S", 0.3)

    async def trickle(_: Heard, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 1000\r\n\r\n")
        for _each in range(1000):
            writer.write(b"x")
            await writer.drain()
            await asyncio.sleep(0.05)

    async with scripted(trickle) as server, upstream_at(server.url) as upstream:
        with pytest.raises(RefusedError) as refusal:
            await upstream.open(wanted())
    assert (refusal.value.status, refusal.value.body) == (403, b"")


async def cut_short(_: Heard, writer: asyncio.StreamWriter) -> None:
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n" + BLOB[:30])


async def slam(_: Heard, writer: asyncio.StreamWriter) -> None:
    writer.transport.abort()


async def say_nothing(_: Heard, writer: asyncio.StreamWriter) -> None:
    await asyncio.sleep(30)


async def stall(_: Heard, writer: asyncio.StreamWriter) -> None:
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n" + BLOB[:30])
    await writer.drain()
    await asyncio.sleep(30)


async def talk_nonsense(_: Heard, writer: asyncio.StreamWriter) -> None:
    writer.write(b"\x00\x01\x02 what?\r\n\r\n")


UNUSABLE: dict[str, Script] = {
    "cut short": cut_short,
    "reset": slam,
    "silence": say_nothing,
    "stall": stall,
    "nonsense": talk_nonsense,
    "encoded": answering("200 OK", ["Content-Encoding: gzip"], gzip.compress(BLOB)),
    "no number": answering("200 OK", ["Content-Length: many"], BLOB),
    "a partial answer that nobody asked for": answering(
        "206 Partial Content", ["Content-Range: bytes 0-9/100", "Content-Length: 10"], BLOB[:10]
    ),
    "endless redirects": answering("307 Temporary Redirect", ["Location: /again", "Content-Length: 0"]),
    "a redirect to nowhere": answering("307 Temporary Redirect", ["Location: gopher://x", "Content-Length: 0"]),
}


@pytest.mark.slow
@pytest.mark.parametrize("script", UNUSABLE.values(), ids=UNUSABLE.keys())
async def test_an_unusable_answer_is_unavailable(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_module, "READ_TIMEOUT_S", 0.5)
    monkeypatch.setattr(sender, "READ_TIMEOUT_S", 0.5)
    async with scripted(script) as server, upstream_at(server.url) as upstream:
        with pytest.raises(UnavailableError):
            await upstream.open(wanted())


async def test_a_registry_that_is_down_is_unavailable() -> None:
    async with upstream_at(f"http://{HOST}:{free_port()}") as upstream:
        with pytest.raises(UnavailableError, match=REGISTRY):
            await upstream.resolve(wanted(Tag("v1")))


async def test_wrong_bytes_are_detected_before_the_first_one_is_sent() -> None:
    async with scripted(answering("200 OK", ["Content-Length: 100"], b"x" * 100)) as server:
        async with upstream_at(server.url) as upstream:
            with pytest.raises(CorruptError):
                await upstream.open(wanted())


async def test_wrong_bytes_are_detected_without_a_content_length_too() -> None:
    async with scripted(answering("200 OK", body=b"x" * 100)) as server, upstream_at(server.url) as upstream:
        for size in (None, 100):
            with pytest.raises(CorruptError):
                await upstream.open(wanted(size=size))


async def test_a_blob_without_a_content_length_has_the_size_from_its_manifest() -> None:
    large = bytes(9_000_000)
    digest = Digest.of(large)
    async with scripted(answering("200 OK", body=large)) as server, upstream_at(server.url) as upstream:
        content = await upstream.open(wanted(digest, size=len(large)))
        assert (content.descriptor.size, content.positions) == (len(large), range(len(large)))
        assert await read_all(content.body, len(large)) == large
        content = await upstream.open(wanted(digest, size=len(large), range=ByteRange.starting_at(8_999_990)))
        assert content.positions == range(8_999_990, 9_000_000)
        assert await read_all(content.body, len(large)) == bytes(10)
        short = await upstream.open(wanted(digest, size=len(large) + 1))
        with pytest.raises(UnavailableError, match="1 bytes early"):
            await read_all(short.body, len(large) + 1)


async def test_a_blob_of_unknown_size_is_verified_first_if_small_and_streamed_if_large() -> None:
    async with scripted(answering("200 OK", body=BLOB)) as server, upstream_at(server.url) as upstream:
        content = await upstream.open(wanted())
        assert (content.descriptor.size, content.positions) == (len(BLOB), range(len(BLOB)))
        assert await read_all(content.body, len(BLOB)) == BLOB
    large = bytes(9_000_000)
    async with scripted(answering("200 OK", body=large)) as server, upstream_at(server.url) as upstream:
        content = await upstream.open(wanted(Digest.of(large)))
        assert content.positions is None
        assert await read_all(content.body, len(large)) == large


async def test_a_slow_blob_of_unknown_size_is_streamed_after_some_seconds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(verification, "SIZED_S", 0.1)
    opened = asyncio.Event()

    async def slowly(_: Heard, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")
        while not opened.is_set():
            writer.write(b"x" * 100)
            await asyncio.sleep(0.02)

    async with scripted(slowly) as server, upstream_at(server.url) as upstream:
        async with asyncio.timeout(HANG_S):
            content = await upstream.open(wanted())
        opened.set()
        assert content.positions is None
        received = await read_all(content.body, 1_000_000)
        assert received == b"x" * len(received)
        assert len(received) > 100


async def test_a_manifest_above_the_limit_is_refused_without_being_read() -> None:
    async def huge(_: Heard, writer: asyncio.StreamWriter) -> None:
        writer.write(f"HTTP/1.1 200 OK\r\n{TYPE}\r\nContent-Length: 10000000\r\n\r\n".encode() + b"x" * 1000)
        await asyncio.sleep(30)

    async with scripted(huge) as server, upstream_at(server.url) as upstream:
        async with asyncio.timeout(HANG_S):
            with pytest.raises(UnavailableError, match="limit"):
                await upstream.open(wanted(kind=Kind.MANIFEST))


async def test_an_endless_manifest_is_given_up_at_the_limit() -> None:
    body = b"x" * (MANIFEST_BYTES_MAX + 1)
    async with scripted(answering("200 OK", [TYPE], body)) as server, upstream_at(server.url) as upstream:
        with pytest.raises(UnavailableError, match="more than"):
            await upstream.open(wanted(kind=Kind.MANIFEST))


async def test_a_large_blob_is_streamed_from_the_requested_offset() -> None:
    large = b"z" * 9_000_000
    digest = Digest.of(large)

    async def serve(heard: Heard, writer: asyncio.StreamWriter) -> None:
        assert heard.headers["range"] == "bytes=8999990-"
        head = f"HTTP/1.1 206 Partial Content\r\nContent-Range: bytes 8999990-8999999/{len(large)}\r\n"
        writer.write(head.encode() + b"Content-Length: 10\r\n\r\n" + large[8999990:])

    async with scripted(serve) as server, upstream_at(server.url) as upstream:
        content = await upstream.open(wanted(digest, range=ByteRange.starting_at(8999990)))
        assert content.positions == range(8999990, 9000000)
        assert await read_all(content.body, 100) == large[8999990:]


async def test_the_start_is_skipped_if_a_server_ignores_a_range() -> None:
    large = hashlib.sha256(b"seed").digest() * 300_000
    head = ["Content-Type: application/octet-stream", f"Content-Length: {len(large)}"]
    async with scripted(answering("200 OK", head, large)) as server, upstream_at(server.url) as upstream:
        content = await upstream.open(wanted(Digest.of(large), range=ByteRange(1_000_000, 1_000_099)))
        assert content.positions == range(1_000_000, 1_000_100)
        assert await read_all(content.body, 1000) == large[1_000_000:1_000_100]


async def test_credentials_do_not_follow_a_redirect_to_another_host() -> None:
    async with scripted(answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)) as storage:
        redirect = answering("307 Temporary Redirect", [f"Location: {storage.url}/signed?key=1", "Content-Length: 0"])
        async with scripted(redirect) as server:
            # Both are configured, because a redirect may lead to no other loopback address.
            registries = Registries({REGISTRY: (Endpoint(server.url),), "storage.test": (Endpoint(storage.url),)})
            async with upstream_of(registries) as upstream:
                content = await upstream.open(wanted(authorization="Basic secret"))
                assert await read_all(content.body, 1000) == BLOB
            assert server.heard[0].headers["authorization"] == "Basic secret"
    assert storage.heard[0].path == "/signed?key=1"
    assert "authorization" not in storage.heard[0].headers


async def test_headers_that_an_operator_configured_go_to_no_other_host() -> None:
    async with scripted(answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)) as storage:
        redirect = answering("307 Temporary Redirect", [f"Location: {storage.url}/signed", "Content-Length: 0"])
        async with scripted(redirect) as server:
            configured = Endpoint(server.url, headers=(("X-Api-Key", "secret"), ("Authorization", "Basic secret")))
            registries = Registries({REGISTRY: (configured,), "storage.test": (Endpoint(storage.url),)})
            async with upstream_of(registries) as upstream:
                content = await upstream.open(wanted(range=ByteRange.starting_at(0)))
                await content.body.aclose()
            assert server.heard[0].headers["x-api-key"] == "secret"
    assert "secret" not in str(storage.heard[0].headers)
    assert storage.heard[0].headers["range"] == "bytes=0-"


async def test_a_tag_is_resolved_with_head() -> None:
    headers = [TYPE, f"Docker-Content-Digest: {Digest.of(MANIFEST)}", f"Content-Length: {len(MANIFEST)}"]
    async with scripted(answering("200 OK", headers)) as server, upstream_at(server.url) as upstream:
        descriptor = await upstream.resolve(wanted(Tag("v1")))
    assert descriptor.digest == Digest.of(MANIFEST)
    assert descriptor.size == len(MANIFEST)
    assert [heard.method for heard in server.heard] == ["HEAD"]


async def test_the_manifest_is_fetched_if_the_registry_sends_no_digest() -> None:
    async def serve(heard: Heard, writer: asyncio.StreamWriter) -> None:
        body = b"" if heard.method == "HEAD" else MANIFEST
        writer.write(f"HTTP/1.1 200 OK\r\n{TYPE}\r\nContent-Length: {len(MANIFEST)}\r\n\r\n".encode() + body)

    async with scripted(serve) as server, upstream_at(server.url) as upstream:
        descriptor = await upstream.resolve(wanted(Tag("v1")))
    assert descriptor.digest == Digest.of(MANIFEST)
    assert [heard.method for heard in server.heard] == ["HEAD", "GET"]


@pytest.mark.parametrize("digest", ["sha256:abc", "", "md5:" + "0" * 32])
async def test_an_unusable_digest_is_unavailable(digest: str) -> None:
    headers = [TYPE, f"Docker-Content-Digest: {digest}", "Content-Length: 2"]
    async with scripted(answering("200 OK", headers)) as server, upstream_at(server.url) as upstream:
        with pytest.raises(UnavailableError):
            await upstream.resolve(wanted(Tag("v1")))


@asynccontextmanager
async def tls_server(context: ssl.SSLContext) -> AsyncGenerator[str]:
    """A registry with one blob and these TLS settings. Yields its URL."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            head = f"HTTP/1.1 200 OK\r\nContent-Length: {len(BLOB)}\r\nConnection: close\r\n\r\n"
            writer.write(head.encode() + BLOB)
        writer.close()

    server = await asyncio.start_server(answer, HOST, 0, ssl=context)
    async with server:
        yield f"https://{HOST}:{server.sockets[0].getsockname()[1]}"


@pytest.mark.slow
async def test_tls_is_verified_against_the_configured_ca(tmp_path: Path) -> None:
    authority = trustme.CA()
    ca_file = tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(str(ca_file))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(HOST).configure_cert(context)
    async with tls_server(context) as url:
        async with upstream_at(url, ca_file) as upstream:
            content = await upstream.open(wanted())
            assert await read_all(content.body, 1000) == BLOB
        async with upstream_at(url) as upstream:
            with pytest.raises(UnavailableError, match=r"(?i)certificate"):
                await upstream.open(wanted())
        async with upstream_of(Registries({REGISTRY: (Endpoint(url, skip_verify=True),)})) as upstream:
            content = await upstream.open(wanted())
            assert await read_all(content.body, 1000) == BLOB


@pytest.mark.slow
async def test_a_client_certificate_is_sent_and_is_reloaded_with_the_settings(tmp_path: Path) -> None:
    authority = trustme.CA()
    ca_file, certificate, key = (tmp_path / name for name in ("ca.pem", "client.pem", "client.key"))
    authority.cert_pem.write_to_path(str(ca_file))

    def issue(by: trustme.CA) -> None:
        issued = by.issue_cert("node-1")
        issued.cert_chain_pems[0].write_to_path(str(certificate))
        issued.private_key_pem.write_to_path(str(key))

    issue(trustme.CA())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(HOST).configure_cert(context)
    authority.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    async with tls_server(context) as url:
        endpoint = Endpoint(url, ca_files=(ca_file,), client_certificates=((certificate, key),))
        registries = Registries({REGISTRY: (endpoint,)})
        async with upstream_of(registries) as upstream:
            with pytest.raises(UnavailableError):
                await upstream.open(wanted())
            issue(authority)
            with pytest.raises(UnavailableError):
                await upstream.open(wanted())
            registries.replace({REGISTRY: (endpoint,)}, {})
            content = await upstream.open(wanted())
            assert await read_all(content.body, 1000) == BLOB
            certificate.unlink()
            registries.replace({REGISTRY: (endpoint,)}, {})
            with pytest.raises(UnavailableError):
                await upstream.open(wanted())


def test_registries_that_clients_name_are_not_remembered() -> None:
    registries = Registries({})
    for number in range(100):
        assert registries.context(registries.endpoints(f"registry{number}.example")[-1]) is True
    assert registries.context(Endpoint("https://cache.corp", skip_verify=True)) is False
    assert len(registries._contexts) == 0


async def test_the_proxy_of_the_environment_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    async with scripted(answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)) as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        monkeypatch.setenv("http_proxy", proxy.url)
        monkeypatch.delenv("NO_PROXY", raising=False)
        monkeypatch.delenv("no_proxy", raising=False)
        async with upstream_at("http://registry.test") as upstream:
            content = await upstream.open(wanted())
            assert await read_all(content.body, 1000) == BLOB
    assert proxy.heard[0].path == f"http://registry.test/v2/lib/app/blobs/{DIGEST}"


async def test_https_goes_through_the_proxy_as_a_tunnel(monkeypatch: pytest.MonkeyPatch) -> None:
    async with scripted(answering("403 Forbidden", ["Content-Length: 0"])) as proxy:
        monkeypatch.setenv("https_proxy", proxy.url)
        monkeypatch.setenv("HTTPS_PROXY", proxy.url)
        monkeypatch.delenv("NO_PROXY", raising=False)
        monkeypatch.delenv("no_proxy", raising=False)
        async with upstream_at("https://registry.test") as upstream:
            with pytest.raises(UnavailableError):
                await upstream.open(wanted())
    assert proxy.heard[0].line == "CONNECT registry.test:443 HTTP/1.1"


async def test_other_mirrors_are_asked_before_the_registry_and_get_no_credentials() -> None:
    answer = answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)
    async with scripted(answer) as mirror, scripted(answer) as registry:
        endpoints = (Endpoint(mirror.url), Endpoint(registry.url))
        async with upstream_of(Registries({REGISTRY: endpoints})) as upstream:
            content = await upstream.open(wanted(authorization="Bearer token"))
            assert await read_all(content.body, 1000) == BLOB
    assert [heard.path for heard in mirror.heard] == [f"/v2/lib/app/blobs/{DIGEST}?ns={REGISTRY}"]
    assert "authorization" not in mirror.heard[0].headers
    assert registry.heard == []


@pytest.mark.parametrize("status", ["401 Unauthorized", "403 Forbidden", "404 Not Found", "500 Oops", "429 Too Many"])
async def test_the_registry_is_asked_after_a_mirrors_refusal(status: str) -> None:
    good = answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)
    async with scripted(answering(status, ["Content-Length: 0"])) as mirror, scripted(good) as registry:
        endpoints = (Endpoint(f"http://{HOST}:{free_port()}"), Endpoint(mirror.url), Endpoint(registry.url))
        async with upstream_of(Registries({REGISTRY: endpoints})) as upstream:
            content = await upstream.open(wanted(authorization="Bearer token"))
            assert await read_all(content.body, 1000) == BLOB
    assert registry.heard[0].headers["authorization"] == "Bearer token"


async def test_a_mirror_that_is_silent_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream_module, "MIRROR_S_MAX", 0.05)

    async def silent(_: Heard, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(5)

    good = answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)
    async with scripted(silent) as mirror, scripted(good) as registry:
        endpoints = (Endpoint(mirror.url), Endpoint(registry.url))
        async with upstream_of(Registries({REGISTRY: endpoints})) as upstream:
            content = await upstream.open(wanted())
            assert await read_all(content.body, 1000) == BLOB


async def test_a_mirror_that_resolves_no_tags_is_asked_only_for_digests() -> None:
    answer = answering("200 OK", [f"Docker-Content-Digest: {DIGEST}", TYPE, f"Content-Length: {len(MANIFEST)}"])
    async with scripted(answer) as mirror, scripted(answer) as registry:
        endpoints = (Endpoint(mirror.url, resolves=False), Endpoint(registry.url))
        async with upstream_of(Registries({REGISTRY: endpoints})) as upstream:
            await upstream.resolve(wanted(Tag("v1")))
            await upstream.resolve(wanted(DIGEST, kind=Kind.MANIFEST))
    assert [heard.path.partition("?")[0].rpartition("/")[2] for heard in registry.heard] == ["v1"]
    assert [heard.path.partition("?")[0].rpartition("/")[2] for heard in mirror.heard] == [str(DIGEST)]


async def test_only_the_registry_itself_authorizes_a_client() -> None:
    yes = answering("200 OK", [f"Docker-Content-Digest: {DIGEST}", TYPE, "Content-Length: 1"], b"x")
    no = answering("401 Unauthorized", ["WWW-Authenticate: Bearer", "Content-Length: 0"])
    async with scripted(yes) as mirror, scripted(no) as registry:
        async with upstream_of(Registries({REGISTRY: (Endpoint(mirror.url), Endpoint(registry.url))})) as upstream:
            for request in (wanted(Tag("v1")), wanted()):
                with pytest.raises(RefusedError):
                    await upstream.authorize(request)
    assert mirror.heard == []


async def test_a_blob_is_authorized_by_its_first_byte_because_storage_refuses_head() -> None:
    part = f"Content-Range: bytes 0-0/{HASHED_BYTES_MAX + 1}"

    async def storage_script(heard: Heard, writer: asyncio.StreamWriter) -> None:
        if heard.method == "HEAD":
            await answering("403 Forbidden", ["Content-Length: 0"])(heard, writer)
        else:
            await answering("206 Partial Content", [part, "Content-Length: 1"], b"0")(heard, writer)

    async with scripted(storage_script) as storage:
        redirect = answering("307 Temporary Redirect", [f"Location: {storage.url}/x", "Content-Length: 0"])
        async with scripted(redirect) as registry:
            registries = Registries({REGISTRY: (Endpoint(registry.url),), "storage.test": (Endpoint(storage.url),)})
            async with upstream_of(registries) as upstream:
                assert (await upstream.authorize(wanted())).digest == DIGEST
    assert storage.heard[0].headers["range"] == "bytes=0-0"


@pytest.mark.parametrize(
    ("status", "body", "token"),
    [("200 OK", b'{"token": "t"}', "t"), ("200 OK", b"{}", None), ("401 Unauthorized", b"{}", None)],
)
async def test_an_anonymous_token_is_requested_without_credentials(status: str, body: bytes, token: str | None) -> None:
    async with scripted(answering(status, [f"Content-Length: {len(body)}"], body)) as server:
        async with upstream_at(server.url) as upstream:
            challenge = Challenge(f"{server.url}/token", "s", "repository:lib/app:pull")
            if token is None:
                with pytest.raises(UnavailableError):
                    await upstream.token_for_anybody(REGISTRY, challenge)
            else:
                assert await upstream.token_for_anybody(REGISTRY, challenge) == token
    assert server.heard[0].path == "/token?service=s&scope=repository%3Alib%2Fapp%3Apull"
    assert "authorization" not in server.heard[0].headers


async def test_a_token_that_arrives_in_parts_is_read_whole() -> None:
    body = b'{"token": "' + b"t" * 3000 + b'"}'
    async with scripted(in_two_parts("200 OK", body)) as server, upstream_at(server.url) as upstream:
        token = await upstream.token_for_anybody(REGISTRY, Challenge(f"{server.url}/token"))
    assert token == "t" * 3000


@pytest.mark.parametrize(
    ("registry", "realm", "expected"),
    [
        ("https://10.0.0.1", "https://auth.test", True),
        ("http://1.2.3.4", "http://auth.test", True),
        ("https://1.2.3.4", "https://auth.test", False),
        ("https://10.0.0.1", "http://auth.test", True),
    ],
)
async def test_a_token_server_is_internal_if_an_internal_host_has_named_it(registry, realm, expected) -> None:
    refusal = SimpleNamespace(status=401, headers={"WWW-Authenticate": f'Bearer realm="{realm}"'}, other_origin="")
    async with upstream_at(registry) as upstream:
        assert not upstream.tokens.is_internal(REGISTRY, realm)
        upstream.tokens.record_challenge(REGISTRY, Endpoint(registry), refusal)
        assert upstream.tokens.is_internal(REGISTRY, realm) == expected


async def test_an_endpoints_configured_headers_are_sent() -> None:
    async with scripted(answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)) as server:
        endpoint = Endpoint(f"{server.url}/proxy", override_path=True, headers=(("X-Key", "1"),))
        async with upstream_of(Registries({REGISTRY: (endpoint,)})) as upstream:
            await read_all((await upstream.open(wanted())).body, 1000)
    assert server.heard[0].path == f"/proxy/lib/app/blobs/{DIGEST}"
    assert server.heard[0].headers["x-key"] == "1"
    assert "X-Key" not in repr(endpoint)


async def test_configured_headers_keep_all_their_values_and_the_clients_take_precedence() -> None:
    async with scripted(answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)) as server:
        headers = (("X-Key", "1"), ("X-Key", "2"), ("authorization", "Basic own"), ("accept", "a/b"))
        async with upstream_of(Registries({REGISTRY: (Endpoint(server.url, headers=headers),)})) as upstream:
            for authorization in (None, "Bearer client"):
                await read_all((await upstream.open(wanted(authorization=authorization))).body, 1000)
    assert [heard.headers.getall("authorization") for heard in server.heard] == [["Basic own"], ["Bearer client"]]
    for heard in server.heard:
        assert heard.headers.getall("x-key") == ["1", "2"]
        assert heard.headers.getall("accept") == ["*/*"]


async def test_a_protected_registry_is_asked_with_no_credentials_but_the_clients() -> None:
    async with scripted(answering("200 OK", [NAMED, "Content-Length: 1"], b"0")) as server:
        itself = Endpoint(server.url, headers=(("X-Key", "1"), ("authorization", "Basic own")))
        registries = Registries({})
        registries.replace({}, {REGISTRY: ExistingHosts(itself=itself)}, lambda name: name == REGISTRY)
        async with upstream_of(registries) as upstream:
            for authorization in (None, "Bearer client"):
                await upstream.authorize(wanted(authorization=authorization))
                await upstream.greet(REGISTRY, authorization)
                await upstream.list(ListingRequest(REPOSITORY, authorization=authorization))
    heard = [(each.headers.get("authorization"), each.headers["x-key"]) for each in server.heard]
    assert heard == [(None, "1")] * 3 + [("Bearer client", "1")] * 3


async def test_a_small_blob_that_storage_does_not_name_authorizes_by_its_hash() -> None:
    async with scripted(answering("200 OK", [f"Content-Length: {len(BLOB)}"], BLOB)) as server:
        async with upstream_at(server.url) as upstream:
            assert (await upstream.authorize(wanted())).size == len(BLOB)
            with pytest.raises(InconclusiveError):
                await upstream.authorize(wanted(Digest.of(b"another blob")))


@pytest.mark.parametrize(
    ("script", "failure"),
    [
        (slam, OutageError),
        *((answering(f"{status} No", ["Content-Length: 0"]), OutageError) for status in (502, 503, 504)),
        *((answering(f"{status} No", ["Content-Length: 0"]), InconclusiveError) for status in (204, 429, 500)),
        (answering("503 No", ["Content-Length: 0", "Retry-After: 5"]), InconclusiveError),
        (UNUSABLE["endless redirects"], InconclusiveError),
        (UNUSABLE["a redirect to nowhere"], InconclusiveError),
        (answering("200 OK", ["Content-Type: text/html", "Content-Length: 1000000"]), InconclusiveError),
    ],
)
async def test_only_the_absence_of_an_answer_is_an_outage(script: Script, failure: type[UnavailableError]) -> None:
    async with scripted(script) as server, upstream_at(server.url) as upstream:
        for request in (wanted(), wanted(Tag("v1"))):
            with pytest.raises(failure):
                await upstream.authorize(request)
        with pytest.raises(failure):
            await upstream.list(ListingRequest(REPOSITORY))


async def test_a_header_that_cannot_be_sent_is_no_outage() -> None:
    async with scripted(slam) as server, upstream_at(server.url) as upstream:
        with pytest.raises(InconclusiveError):
            await upstream.authorize(wanted(authorization="Basic \x7f"))


async def test_a_refusal_after_a_redirect_names_the_host_that_sent_it() -> None:
    async with scripted(answering("401 No", ["WWW-Authenticate: Basic", "Content-Length: 0"])) as other:
        async with scripted(answering("307 There", [f"Location: {other.url}/x", "Content-Length: 0"])) as server:
            registries = Registries({REGISTRY: (Endpoint(server.url),), "other.test": (Endpoint(other.url),)})
            async with upstream_of(registries) as upstream:
                for repository, named in ((REPOSITORY, other.url), (Repository("other.test", "app"), None)):
                    with pytest.raises(RefusedError) as refusal:
                        await upstream.open(Request(repository, Kind.BLOB, DIGEST))
                    assert dict(refusal.value.headers).get(REDIRECTED_HEADER) == named


async def test_a_manifest_of_too_many_entries_is_refused_with_the_limit() -> None:
    data = b'{"layers":[' + b"{}," * JSON_VALUES_MAX + b"{}]}"
    async with scripted(answering("200 OK", [TYPE], data)) as server, upstream_at(server.url) as upstream:
        with pytest.raises(UnusableError, match="250,000 JSON values"):
            await upstream.open(wanted(Digest.of(data), kind=Kind.MANIFEST))


@pytest.mark.parametrize("shortage", [errno.EMFILE, errno.ENOBUFS])
async def test_a_shortage_on_this_node_is_no_outage(shortage: int) -> None:
    async with scripted(slam) as server, upstream_at(server.url) as upstream:
        with patch("socket.socket", side_effect=OSError(shortage, "shortage")), pytest.raises(InconclusiveError):
            await upstream.authorize(wanted())
