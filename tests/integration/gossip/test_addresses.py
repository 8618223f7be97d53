"""Nodes join over IPv4, over IPv6, and over a socket that accepts both. An invalid address harms only its member."""

import socket
from dataclasses import replace

import pytest

from gossip import ClusterSecret, Config, ConfigError, Knock, Node, UnansweredError
from tests.integration.gossip.nodes import SECRET, WAIT_S, cluster, configs, listens_to, names
from tests.waiting import until


def has_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6 loopback")


def settings(addresses: list[tuple[str, str]], secret: ClusterSecret | None) -> list[Config]:
    """Return settings with these bind and advertised addresses. The first node is the seed."""
    bare = configs(len(addresses), secret)
    host = f"[{addresses[0][1]}]" if ":" in addresses[0][1] else addresses[0][1]
    return [
        replace(
            config,
            bind_address=bind,
            advertise_address=advertise,
            seeds=(f"{host}:{bare[0].router_port}",),
        )
        for config, (bind, advertise) in zip(bare, addresses, strict=True)
    ]


@ipv6
@pytest.mark.parametrize(
    "addresses",
    [
        pytest.param([("::1", "::1"), ("::1", "::1"), ("::1", "::1")], id="IPv6 alone"),
        pytest.param([("::", "::1"), ("::", "127.0.0.1"), ("127.0.0.1", "127.0.0.1")], id="dual stack and IPv4"),
        pytest.param([("::", "localhost"), ("::1", "::1"), ("0.0.0.0", "127.0.0.1")], id="a name, IPv6 and IPv4"),
        pytest.param([("::", "::ffff:127.0.0.1"), ("127.0.0.1", "127.0.0.1"), ("::1", "::1")], id="a mapped address"),
    ],
)
async def test_nodes_on_ipv4_ipv6_and_both_join_each_other(addresses: list[tuple[str, str]]) -> None:
    async with cluster(settings(addresses, SECRET)) as nodes:
        for node in nodes:
            node.add(b"key")
        for node in nodes:
            others = sorted(other.me.name for other in nodes if other is not node)
            await until(lambda node=node, others=others: names(node, b"key") == others)  # type: ignore[misc]
        assert not any(node.counters.refused_connections for node in nodes)


@ipv6
async def test_nodes_without_a_secret_join_on_the_ipv6_loopback() -> None:
    async with cluster(settings([("::1", "::1"), ("::1", "::1")], None)) as (one, two):
        one.add(b"key")
        await until(lambda: names(two, b"key") == [one.me.name])


@pytest.mark.parametrize("address", ["0.0.0.0", "::", "192.0.2.1", "::ffff:192.0.2.1"])
def test_without_a_secret_a_node_binds_loopback_only(address: str) -> None:
    with pytest.raises(ConfigError, match="loopback"):
        Config(name="node", bind_address=address, secret=None)
    assert Config(name="node", bind_address=address, secret=SECRET).bind_address == address


@pytest.mark.parametrize("address", ["0.0.0.0", "127.1", "[127.0.0.1]", "localhost", pytest.param("::", marks=ipv6)])
async def test_an_unusual_address_reaches_a_member_on_the_same_machine(address: str) -> None:
    everywhere = "::" if has_ipv6() else "0.0.0.0"
    async with cluster(settings([("127.0.0.1", "127.0.0.1"), (everywhere, address)], SECRET)) as (one, two):
        two.answer_with(lambda _sender, payload: payload)
        assert await one.ask(two.me.name, b"echo", WAIT_S) == b"echo"


async def test_an_address_that_zeromq_refuses_makes_only_its_member_unreachable() -> None:
    *healthy, typo = configs(3, SECRET)
    object.__setattr__(typo, "advertise_address", "127.0.0.1 ")  # `Config` would refuse it
    async with cluster(healthy) as (one, two):
        async with Node(typo):
            await until(lambda: one.ranked_last(typo.name) and two.ranked_last(typo.name))
            unsent = one.counters.dropped["unsent"]
            with pytest.raises(UnansweredError):
                await one.ask(typo.name, b"", 0.1)
            assert one.counters.dropped["unsent"] > unsent
            knock = await one.knock(typo.advertise_address, typo.router_port, publishes=False, timeout_s=0.1)
            assert knock is Knock.UNANSWERED
            two.add(b"key")
            await until(lambda: names(one, b"key") == [two.me.name])
        async with Node(replace(typo, advertise_address="127.0.0.1")):
            await until(lambda: listens_to(one, typo.name) and listens_to(two, typo.name))
