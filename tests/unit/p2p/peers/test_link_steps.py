"""What the link to peers sends and closes, and how a pinned key enters the handshake and the MAC."""

import ssl
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from mirror.core.content.source import MemoryBody
from mirror.core.errors import UnavailableError
from mirror.p2p.cluster.members import Holder, Target
from mirror.p2p.peers.deadlines import Deadlines
from mirror.p2p.peers.health import TIMING, Health
from mirror.p2p.peers.identity import fingerprint_context
from mirror.p2p.peers.link import PeerLink
from mirror.p2p.peers.mac import PeerMac

PLAIN = Target("bob", "1")
BOB = Holder(PLAIN, "http://bob.test:1", "")


@pytest.fixture
def client():
    def respond(*_, **__):
        body = MemoryBody(b"part")
        return SimpleNamespace(status=200, headers={}, chunks=body.chunks, aclose=body.aclose)

    deadlines = Deadlines(Health(TIMING))
    return Mock(deadlines=deadlines, ask=AsyncMock(side_effect=respond), knock=AsyncMock(), aclose=AsyncMock())


@pytest.fixture
def link(client):
    return PeerLink(Mock(member=lambda _name: BOB), Mock(health=client.deadlines.health), client, None, None)


def test_a_request_that_was_signed_for_plain_http_or_another_key_is_not_valid_inside_tls():
    mac = PeerMac(bytes(32))
    pinned = replace(PLAIN, fingerprint="one")
    signed = [mac.sign(each, "GET", "/", "") for each in (PLAIN, replace(PLAIN, fingerprint="two"), pinned)]
    assert [mac.verify(each, pinned, "GET", "/", "") for each in signed] == [False, False, True]


def test_a_client_offers_only_tls_1_3_in_a_hello_that_needs_no_full_size_packet():
    context = fingerprint_context.__wrapped__()
    assert context.minimum_version is ssl.TLSVersion.TLSv1_3
    hello = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
    supported_groups = bytes.fromhex("000a 0004 0002 0017")  # only secp256r1, by RFC 8446 section 4.2.7
    assert supported_groups in hello.read()


async def test_a_member_that_is_down_is_asked_for_its_part_only_on_demand(link, client):
    client.deadlines.health.reason = lambda _name: "it is down"
    with pytest.raises(UnavailableError, match="it is down"):
        await link.ask_part(BOB, "/part")
    assert await link.ask_part(BOB, "/part", anyway=True) == b"part"


@pytest.mark.parametrize(("given_s", "used_s"), [(None, TIMING.connect_s), (77, 77)])
async def test_a_sample_always_has_a_limit_for_connecting(link, client, given_s, used_s):
    await link.fetch_sample(BOB, 4, given_s)
    assert client.ask.call_args.args[-1] == used_s


async def test_a_probe_without_bytes_fails_if_the_member_cannot_be_connected(link, client):
    client.knock.side_effect = UnavailableError
    with pytest.raises(UnavailableError):
        await link.probe("bob", 0, 1)


async def test_closing_ends_the_probes_and_the_connections(link, client):
    link.paths.aclose = AsyncMock()
    await link.aclose()
    link.paths.aclose.assert_awaited()
    client.aclose.assert_awaited()
