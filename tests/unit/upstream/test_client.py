"""The client for registries on real sockets: kept connections, redirects, proxies and TLS, on both event loops."""

import asyncio
import ssl
from base64 import b64encode
from contextlib import asynccontextmanager

import pytest
import trustme

from mirror.core.content.http_response import reason
from mirror.core.http_client.response import GATHER_BYTES
from mirror.upstream import client as client_module
from tests.support.ports import free_port
from tests.support.serving import HOST, answering, scripted
from tests.unit.upstream.socket_servers import OK, client_of, contexts, get, keeping, listening, on_both_loops


@on_both_loops
def test_one_connection_serves_consecutive_requests(run):
    def answer(heads):
        return OK.removesuffix(b"ok") if heads[-1].startswith(b"HEAD") else OK

    async def main():
        async with keeping(answer) as (url, heard), client_of(url) as client:
            assert [await get(client, url, method) for method in ("GET", "HEAD", "GET")] == [b"ok", b"", b"ok"]
        assert list(map(len, heard)) == [3]

    run(main())


@pytest.mark.parametrize(
    ("method", "answer"),
    [
        ("HEAD", OK),
        ("GET", OK + OK.replace(b"ok", b"no")),
        ("GET", OK + b"x"),
        ("GET", OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n")),
        ("GET", OK.replace(b"1.1", b"1.0")),
    ],
    ids=["a body after HEAD", "two answers", "too long", "close", "HTTP/1.0"],
)
async def test_a_connection_is_kept_only_at_the_exact_end_of_an_answer(method, answer):
    async with keeping(lambda _: answer) as (url, heard), client_of(url) as client:
        assert [await get(client, url, method) for _ in range(2)] == [b"ok" * (method == "GET")] * 2
    assert list(map(len, heard)) == [1, 1]


async def test_the_rest_of_an_abandoned_response_reaches_no_other_request():
    async with keeping(lambda _: OK[:-1]) as (url, heard), client_of(url) as client:
        for _ in range(2):
            (await client.request("GET", url, ())).close()
    assert list(map(len, heard)) == [1, 1]


async def test_a_request_without_a_response_on_a_reused_connection_is_sent_once_more():
    async with keeping(lambda heads: OK if len(heads) == 1 else None) as (url, heard), client_of(url) as client:
        assert [await get(client, url) for _ in range(2)] == [b"ok"] * 2
    assert list(map(len, heard)) == [2, 1]
    async with keeping(lambda _: None) as (url, heard), client_of(url) as client:
        with pytest.raises(OSError, match="closed without an answer"):
            await get(client, url)
    assert len(heard) == 1


@pytest.mark.parametrize("limit", [("IDLE_S", 0.0), ("IDLE_MAX", 0)])
async def test_idle_connections_are_closed_at_their_limits(limit, monkeypatch):
    monkeypatch.setattr(client_module, *limit)
    async with keeping() as (url, heard), client_of(url) as client:
        assert [await get(client, url) for _ in range(2)] == [b"ok"] * 2
    assert len(heard) == 2


@pytest.mark.slow
@on_both_loops
def test_a_body_is_not_received_faster_than_it_is_read(run):
    size = 64_000_000

    async def main():
        sent = asyncio.Event()

        async def pour(reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + bytes(size))
            await writer.drain()
            sent.set()
            await reader.read()

        async with listening(pour) as port, client_of(url := f"http://{HOST}:{port}") as client:
            response = await client.request("GET", url, ())
            await asyncio.sleep(0.3)
            assert not sent.is_set()
            assert len(buffered := response.at_hand()) < GATHER_BYTES
            assert len(buffered + await response.read_whole(size)) == size

    run(main())


@pytest.mark.parametrize("header", [("X", "a\r\nY: b"), ("X", "a\nb"), ("X", "a\0"), ("X: y", "z"), ("", "z")])
async def test_a_header_cannot_become_two(header):
    async with keeping() as (url, heard), client_of(url) as client:
        with pytest.raises(ValueError, match="not allowed"):
            await get(client, url, headers=[header])
    assert heard == []


async def test_credentials_are_not_restored_after_a_redirect_to_another_host():
    def lead(to):
        return f"HTTP/1.1 302 There\r\nLocation: {to}\r\nContent-Length: 0\r\n\r\n".encode()

    async with (
        keeping(lambda heads: OK if b"/back" in heads[-1] else lead(other)) as (home, at_home),
        keeping(lambda _: lead(f"{home}/back")) as (other, elsewhere),
        client_of(home, other) as client,
    ):
        headers = [("Authorization", "Bearer a"), ("Range", "bytes=1-")]
        assert await get(client, home, headers=headers, private=[("X-Key", "b"), ("Cookie", "c")]) == b"ok"
    names = [
        {line.partition(b":")[0].decode() for line in head.split(b"\r\n")[1:-2]}
        for head in (at_home[0][0], elsewhere[0][0], at_home[0][1])
    ]
    assert names == [
        {"Host", "Range", "X-Key", "Cookie", "Authorization"},
        {"Host", "Range"},
        {"Host", "Range", "X-Key"},
    ]


async def test_the_next_address_of_a_name_is_tried_when_one_refuses(monkeypatch):
    async def resolve(_host, port, _family):
        return [{"host": host, "port": port, "family": 2} for host in ("127.0.0.2", HOST)]

    monkeypatch.setattr("mirror.upstream.dns.resolve", resolve)
    async with keeping() as (url, heard), client_of(url := url.replace(HOST, "cache.test")) as client:
        assert await get(client, url) == b"ok"
    assert f"Host: {url.removeprefix('http://')}\r\n".encode() in heard[0][0]


@asynccontextmanager
async def tunnelling(port, tls=None):
    """A proxy that connects every tunnel to one port. Yields its URL and the heads that it received."""
    heard = []

    async def carry(reader, writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()

    async def talk(reader, writer):
        heard.append(await reader.readuntil(b"\r\n\r\n"))
        from_server, to_server = await asyncio.open_connection(HOST, port)
        try:
            writer.write(b"HTTP/1.0 200 Connection established\r\n\r\n")
            await asyncio.gather(carry(reader, to_server), carry(from_server, writer))
        finally:
            to_server.transport.abort()

    async with listening(talk, tls) as own:
        yield f"{'https' if tls else 'http'}://us%40er:p%3Ass@{HOST}:{own}", heard


@pytest.mark.slow
@on_both_loops
@pytest.mark.parametrize("proxy_has_tls", [False, True])
def test_tls_goes_through_a_tunnel_that_is_kept_and_sees_no_credentials(run, proxy_has_tls):
    server_side, client_side = contexts("registry.test", HOST)
    body = bytes(range(256)) * 20_000
    answer = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)

    async def main():
        async with (
            keeping(lambda _: answer, server_side) as (url, at_registry),
            tunnelling(int(url.rpartition(":")[2]), server_side if proxy_has_tls else None) as (proxy, at_proxy),
            client_of(proxy, proxy=proxy) as client,
        ):
            for _ in range(2):
                headers = [("Authorization", "Bearer a")]
                assert await get(client, "https://registry.test/v2/", headers=headers, tls=client_side) == body
            with pytest.raises(OSError, match="no connection") as failure:
                await get(client, "https://other.test/v2/", tls=client_side)
        assert reason(failure.value).startswith("the certificate is not trusted: Hostname mismatch")
        assert at_proxy[0] == (
            b"CONNECT registry.test:443 HTTP/1.1\r\nHost: registry.test:443\r\n"
            b"Proxy-Authorization: Basic %b\r\n\r\n" % b64encode(b"us@er:p:ss")
        )
        assert at_registry == [[b"GET /v2/ HTTP/1.1\r\nHost: registry.test\r\nAuthorization: Bearer a\r\n\r\n"] * 2]

    run(main())


async def test_an_unverified_connection_is_not_reused_by_a_request_that_verifies():
    server_side, _ = contexts(HOST)
    async with keeping(tls=server_side) as (url, _), client_of(url) as client:
        assert await get(client, url, tls=False) == b"ok"
        with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
            await get(client, url)


async def test_the_systems_certificates_are_read_again_if_there_were_none(monkeypatch, tmp_path):
    authority, server_side = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert(HOST).configure_cert(server_side)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    async with keeping(tls=server_side) as (url, _), client_of(url) as client:
        with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
            await get(client, url)
        authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
        assert await get(client, url) == b"ok"


async def test_failures_have_readable_messages():
    async def told(url, proxy=""):
        async with client_of(url, proxy=proxy) as client:
            with pytest.raises((OSError, ValueError)) as failure:
                await get(client, url)
        return reason(failure.value)

    port = free_port()
    assert await told(f"http://{HOST}:{port}") == f"the connection to {HOST}:{port} was refused"
    assert "SOCKS" in await told("https://registry.test", f"socks5://{HOST}:{port}")
    async with scripted(answering("407 Who?", ["Content-Length: 0"])) as proxy:
        refused, with_login = f"the proxy {proxy.url[7:]} answered 407", proxy.url.replace("//", "//a:b@")
        for url in ("https://registry.test", "http://registry.test"):
            assert await told(url, proxy.url) == f"{refused}: add name:password@ to its URL"
            assert await told(url, with_login) == f"{refused}: check the credentials in its URL"


@pytest.mark.parametrize(
    ("status", "age_s_max", "path", "connections"),
    [(200, 600, "manifests/v1", 1), (200, 0, "manifests/v1", 3), (502, 600, "manifests/v1", 3), (200, 0, "blobs/x", 1)],
)
async def test_a_lookup_avoids_a_connection_that_is_old_or_had_a_server_error(
    monkeypatch, status, age_s_max, path, connections
):
    monkeypatch.setattr(client_module, "LOOKUP_AGE_S_MAX", age_s_max)
    answer = b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % status
    async with keeping(lambda _: answer) as (url, heard), client_of(url) as client:
        for _ in range(3):
            (await client.request("HEAD", f"{url}/v2/app/{path}", ())).close()
    assert len(heard) == connections
