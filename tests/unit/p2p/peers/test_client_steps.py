"""The steps of a request to a peer, and the error of each. The connection is a fake, so no test waits."""

import errno
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from mirror.core.errors import UnavailableError
from mirror.p2p.peers import client as module
from mirror.p2p.peers.client import PeerClient
from mirror.p2p.peers.connection import LateBodyError, LateError, UnreachableError
from mirror.p2p.peers.deadlines import Deadlines
from mirror.p2p.peers.health import TIMING, Health
from mirror.p2p.peers.identity import fingerprint_of

pytestmark = pytest.mark.simulated_time

URL = "https://192.0.2.1:1"
FINGERPRINT = fingerprint_of(b"the certificate")


@pytest.fixture
def peer(monkeypatch):
    """Stands in for the socket, the connection and the response, and records the calls to all of them."""
    peer = Mock(open_socket=AsyncMock(), exchange=AsyncMock())
    peer.open_socket.return_value = peer.socket
    peer.connection.start_tls = AsyncMock()
    peer.connection.certificate.return_value = b"the certificate"
    peer.exchange.return_value = peer.response
    peer.response.wait_for_body = AsyncMock()
    peer.connection.is_plain = False
    peer.response.came = 0
    monkeypatch.setattr(module, "open_socket", peer.open_socket)
    monkeypatch.setattr(module, "Connection", lambda _socket: peer.connection)
    monkeypatch.setattr(module, "exchange", peer.exchange)
    return peer


def client():
    return PeerClient(None, Deadlines(Health(TIMING)))


async def test_a_peer_with_another_key_gets_no_request_and_its_connection_is_closed(peer):
    with pytest.raises(UnavailableError, match="not the one that it announced"):
        await client().ask(URL, "GET", "/", {}, fingerprint=fingerprint_of(b"another"))
    assert (peer.exchange.called, peer.connection.close.called) == (False, True)


async def test_the_caller_limits_connecting_and_learns_of_it_before_the_handshake_and_after_it(peer):
    await client().ask(
        URL, "GET", "/", {}, 77, fingerprint=FINGERPRINT, accepted=peer.accepted, connected=peer.connected
    )
    steps = ["accepted", "connection.start_tls", "connected", "exchange"]
    assert [name for name, _, _ in peer.mock_calls if name in steps] == steps
    assert peer.open_socket.call_args.args[1] == 77


@pytest.mark.parametrize(
    ("step", "error", "raised", "message"),
    [
        ("connect", OSError(errno.EMFILE, "this node's fault"), OSError, "this node's fault"),
        ("connect", ConnectionRefusedError(), UnreachableError, ""),
        ("handshake", TimeoutError(), LateError, ""),
        ("head", TimeoutError(), LateError, "did not answer"),
        ("body", TimeoutError(), LateBodyError, "the body did not come"),
    ],
)
async def test_the_error_says_whose_fault_it_is_and_how_far_the_request_came(peer, step, error, raised, message):
    steps = {"connect": peer.open_socket, "handshake": peer.connection.start_tls, "head": peer.exchange}
    steps.get(step, peer.response.wait_for_body).side_effect = error
    with pytest.raises(raised) as caught:
        await client().ask(URL, "GET", "/", {}, fingerprint=FINGERPRINT)
    assert type(caught.value) is raised
    assert message in str(caught.value)


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_body_has_begun_once_a_part_of_its_first_tls_record_has_arrived(peer, is_plain):
    peer.connection.is_plain = is_plain
    peer.response.came = 1400
    peer.response.wait_for_body.side_effect = TimeoutError()
    with pytest.raises(LateBodyError) if is_plain else nullcontext():
        assert await client().ask(URL, "GET", "/", {}, fingerprint=FINGERPRINT) is peer.response


async def test_a_header_with_a_line_break_is_not_sent(peer):
    with pytest.raises(UnavailableError):
        await client().ask(URL, "GET", "/", {"Range": "a\r\nb"}, fingerprint=FINGERPRINT)
    assert not peer.open_socket.called


async def test_a_probe_only_connects(peer):
    await client().knock(URL, 1)
    assert [name for name, _, _ in peer.mock_calls] == ["open_socket", "socket.close"]
