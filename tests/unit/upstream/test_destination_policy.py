"""Where a registry may lead the agent. The servers are on loopback, and one of its addresses counts as public."""

from contextlib import asynccontextmanager
from ipaddress import ip_network

import pytest

from mirror.core.errors import UnavailableError
from mirror.pull.outages.detection import classify
from mirror.pull.outages.verdict import Evidence, Verdict, decide
from mirror.upstream import destination_policy
from mirror.upstream.challenge import Challenge
from mirror.upstream.destination_policy import AddressClass, DestinationPolicy, ForbiddenError, class_of
from mirror.upstream.endpoints import Endpoint, Registries
from mirror.upstream.error_responses import OutageError, is_caused_by
from mirror.upstream.urls import Origin
from tests.support.upstreams import upstream_of
from tests.unit.upstream.socket_servers import client_of, contexts, get, keeping

PUBLIC, INTERNAL, OTHER_INTERNAL = "127.0.0.1", "127.0.0.2", "127.0.0.3"
CONTAINERD = [("User-Agent", "containerd/v2.4.4")]


@pytest.fixture
def has_public_address(monkeypatch):
    networks = {ip_network(PUBLIC): AddressClass.PUBLIC} | destination_policy._NETWORKS
    monkeypatch.setattr(destination_policy, "_NETWORKS", networks)


def redirect(url):
    return lambda _: f"HTTP/1.1 307 Moved\r\nLocation: {url}/\r\nContent-Length: 0\r\n\r\n".encode()


@asynccontextmanager
async def redirecting(first, second):
    """Yields the URLs of a server and of the one to which it redirects, and the connections to the latter."""
    async with keeping(host=second) as (target, heard), keeping(redirect(target), host=first) as (url, _):
        yield url, target, heard


@pytest.mark.parametrize(
    ("kind", "addresses"),
    [
        (AddressClass.PUBLIC, "172.32.0.1 100.128.0.1 2600::1 ::ffff:172.32.0.1 64:ff9b::ac20:1"),
        (AddressClass.PRIVATE, "10.0.0.1 172.31.0.1 192.168.0.1 fd00::1 fec0::1"),
        (AddressClass.PRIVATE, "::ffff:10.0.0.1 64:ff9b::a00:1 2002:a00:1::"),
        (AddressClass.SHARED, "100.64.0.1 100.127.255.254"),
        (AddressClass.LOOPBACK, "127.0.0.1 127.9.9.9 ::1"),
        (AddressClass.RESERVED, "198.18.0.1 192.0.2.1 240.0.0.1 2001:db8::1 fe80::1%eth0 64:ff9b:1::a00:1"),
    ],
)
def test_an_address_has_the_class_of_its_network(kind, addresses):
    assert {class_of(each) for each in addresses.split()} == {kind}


def test_a_host_that_the_agent_has_not_connected_to_counts_as_public():
    first, second = Origin("https", "registry.test", 443), Origin("https", "blobs.test", 443)
    assert DestinationPolicy(lambda: True).allowed_class(first, second) is AddressClass.PUBLIC


def test_a_host_may_lead_to_its_other_ports_at_any_address():
    first, second = Origin("https", "registry.test", 443), Origin("https", "registry.test", 5001)
    assert DestinationPolicy(lambda: True).allowed_class(first, second) is None


@pytest.mark.usefixtures("has_public_address")
@pytest.mark.parametrize("headers", [CONTAINERD, [("user-agent", "skvaller-prefetch")], []])
async def test_a_public_registry_leads_to_no_internal_server_even_if_a_connection_is_open(headers):
    async with redirecting(PUBLIC, INTERNAL) as (url, target, heard), client_of(url, target, has_policy=True) as client:
        assert await get(client, target, headers=headers) == b"ok"
        with pytest.raises(OSError, match=f"destination policy forbids {target}, which has a loopback address"):
            await get(client, url, headers=headers)
        assert [len(requests) for requests in heard] == [1]


@pytest.mark.usefixtures("has_public_address")
@pytest.mark.parametrize(
    ("first", "second", "has_policy", "headers"),
    [
        (INTERNAL, PUBLIC, True, CONTAINERD),
        (INTERNAL, OTHER_INTERNAL, True, CONTAINERD),
        (PUBLIC, INTERNAL, False, CONTAINERD),
        (PUBLIC, INTERNAL, True, [("User-Agent", "containers/5.30")]),
    ],
)
async def test_a_redirect_is_followed_if_the_client_would_follow_it(first, second, has_policy, headers):
    async with redirecting(first, second) as (url, target, _), client_of(url, target, has_policy=has_policy) as client:
        assert await get(client, url, headers=headers) == b"ok"


async def test_a_registry_with_tls_leads_to_no_server_without_it():
    server_tls, tls = contexts(PUBLIC)
    async with keeping() as (target, heard), keeping(redirect(target), server_tls) as (url, _):
        async with client_of(url, target, has_policy=True) as client:
            with pytest.raises(OSError, match="which has no TLS"):
                await get(client, url, tls=tls)
        assert heard == []


@pytest.mark.usefixtures("has_public_address")
async def test_behind_a_proxy_the_address_of_a_server_is_left_to_the_proxy():
    async with keeping(host=INTERNAL) as (proxy, _), client_of(proxy=proxy, has_policy=True) as client:
        assert await get(client, "http://auth.test/", named_by="http://registry.test") == b"ok"


@pytest.mark.usefixtures("has_public_address")
async def test_the_address_of_a_proxy_is_not_taken_for_that_of_the_registry():
    async with keeping(host=OTHER_INTERNAL) as (target, _), keeping(redirect(target), host=INTERNAL) as (proxy, _):
        async with client_of(target, proxy=proxy, has_policy=True) as client:
            with pytest.raises(OSError, match="destination policy"):
                await get(client, "http://registry.test/")


@pytest.mark.usefixtures("has_public_address")
async def test_a_forbidden_token_server_is_not_asked_and_is_no_outage():
    async with redirecting(PUBLIC, INTERNAL) as (url, target, heard):
        registries = Registries({"registry.test": (Endpoint(url),), "other.test": (Endpoint(target),)})
        async with upstream_of(registries, has_destination_policy=lambda: True) as upstream:
            with pytest.raises(UnavailableError) as raised:
                await upstream.tokens.fetch("registry.test", Challenge(target), None)
    assert is_caused_by(raised.value, ForbiddenError)
    assert not isinstance(raised.value, OutageError)
    assert decide(Evidence(classify(raised.value).outcome, has_lasted=True)) is Verdict.FALL_BACK
    assert heard == []
