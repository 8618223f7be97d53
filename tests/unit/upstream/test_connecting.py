"""The agent connects wherever containerd does: the time for each step, and older TLS servers."""

import asyncio
import ssl
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from mirror.core.tls import tls_context
from mirror.upstream import connecting
from mirror.upstream.connecting import ConnectError, ConnectTimeoutError, Dialer, DialTimeoutError, Route, is_slow
from mirror.upstream.urls import Url
from tests.support import simulated_time
from tests.support.serving import HOST
from tests.unit.upstream.socket_servers import client_of, get, keeping


def connect(monkeypatch, *, tcp_s=0, tls_s=0, tunnel_s=0, dial_s=0):
    """Connect through a proxy with TLS, in simulated time. Each step takes the given time."""
    connection = SimpleNamespace(start_tls=lambda *_: asyncio.sleep(tls_s), close=lambda: None)
    connection.socket = SimpleNamespace(setsockopt=lambda *_: None)
    established = SimpleNamespace(status=200), b""
    monkeypatch.setattr(Dialer, "open_socket", lambda *_: asyncio.sleep(tcp_s))
    monkeypatch.setattr(connecting, "Connection", lambda _: connection)
    monkeypatch.setattr(connecting, "request_head", lambda *_: asyncio.sleep(tunnel_s, established))
    route = Route(Url.parse("https://registry.test").origin, Url.parse("https://proxy.test"), tls_context(), None)
    simulated_time.run(Dialer(None, 5.5, lambda _: dial_s).connect(route))


@pytest.mark.parametrize(("tcp_s", "dial_s"), [(5, 0), (1, 1), (50, 60)])
def test_each_step_of_connecting_has_its_own_time(monkeypatch, tcp_s, dial_s):
    connect(monkeypatch, tcp_s=tcp_s, tls_s=9, tunnel_s=9, dial_s=dial_s)


@pytest.mark.parametrize(
    ("times", "kind"),
    [
        ({"tcp_s": 6}, ConnectTimeoutError),
        ({"tcp_s": 2, "dial_s": 1}, DialTimeoutError),
        ({"tls_s": 11, "dial_s": 1}, ConnectError),
        ({"tunnel_s": 11}, ConnectError),
    ],
)
def test_each_step_of_connecting_times_out(monkeypatch, times, kind):
    with pytest.raises(kind) as failure:
        connect(monkeypatch, **times)
    assert failure.type is kind
    assert not is_slow(failure.value)


@pytest.mark.parametrize(
    ("port", "timeout", "is_plain"),
    [("", ConnectTimeoutError, True), (":5000", ConnectTimeoutError, False), ("", TimeoutError, False)],
    ids=["port 443 is silent", "the only port is silent", "the handshake is silent"],
)
async def test_tls_first_goes_on_to_port_80_if_a_firewall_drops_port_443(monkeypatch, port, timeout, is_plain):
    real = Dialer.connect
    url = f"http://{HOST}{port}"

    async def dial(dialer, route):
        if route.server.scheme == "https":
            raise timeout
        return await real(dialer, route._replace(server=Url.parse(plain).origin))

    monkeypatch.setattr(Dialer, "connect", dial)
    async with keeping() as (plain, heard), client_of(url, url.replace("http", "https"), plain) as client:
        with nullcontext() if is_plain else pytest.raises(TimeoutError):
            await get(client, url, tls_first=True)
    assert bool(heard) is is_plain


def receive_legacy_hello(context):
    """Begin a handshake with a TLS 1.2 server whose ServerHello has no extensions, and so lacks that of RFC 5746."""
    incoming = ssl.MemoryBIO()
    session = context.wrap_bio(incoming, ssl.MemoryBIO(), server_hostname="registry.test")
    with pytest.raises(ssl.SSLWantReadError):
        session.do_handshake()
    version = "0303"
    random = "11" * 32
    no_session = "00"
    ecdhe_rsa_aes_gcm = "c02f"
    no_compression = "00"
    hello = version + random + no_session + ecdhe_rsa_aes_gcm + no_compression
    incoming.write(bytes.fromhex(f"16 0303 002a 02 000026 {hello}"))
    session.do_handshake()


@pytest.mark.parametrize("skip_verify", [False, True])
def test_a_registry_needs_no_secure_renegotiation_and_cannot_renegotiate(skip_verify):
    context = tls_context(system_cas=True, skip_verify=skip_verify)
    with pytest.raises(ssl.SSLWantReadError):  # the client waits for the certificate
        receive_legacy_hello(context)
    assert context.options & ssl.OP_NO_RENEGOTIATION
    assert context.security_level == ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).security_level


def test_peers_keep_the_options_of_openssl():
    assert tls_context().options == ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).options
    assert tls_context(server_side=True).options == ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).options
