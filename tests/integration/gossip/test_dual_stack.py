"""Nodes with an IPv4 and an IPv6 address among nodes that have only one of them."""

from dataclasses import replace

import pytest

from gossip import Node
from gossip.config import OTHER_ADDRESS
from tests.integration.gossip.nodes import configs
from tests.waiting import until

NOBODY = "127.0.0.254"


@pytest.mark.parametrize(
    ("mine", "theirs", "used"),
    [
        (("10.0.0.1",), ("10.0.0.2",), "10.0.0.2"),
        (("10.0.0.1",), ("10.0.0.2", "fd00::2"), "10.0.0.2"),
        (("fd00::1",), ("10.0.0.2", "fd00::2"), "fd00::2"),
        (("10.0.0.1",), ("fd00::2", "10.0.0.2"), "10.0.0.2"),
        (("fd00::1", "10.0.0.1"), ("10.0.0.2", "fd00::2"), "10.0.0.2"),
        (("fd00::1",), ("10.0.0.2",), "10.0.0.2"),  # the only address, which may work through NAT64
    ],
)
def test_a_node_prefers_an_address_of_its_own_ip_family(
    mine: tuple[str, ...], theirs: tuple[str, ...], used: str
) -> None:
    def member(name: str, addresses: tuple[str, ...]) -> object:
        more = {OTHER_ADDRESS: addresses[1]} if addresses[1:] else {}
        (config,) = configs(1)
        return Node(replace(config, name=name, advertise_address=addresses[0], attributes=more)).me

    assert member("they", theirs).address_for(member("me", mine)) == used  # type: ignore[attr-defined]


async def test_an_ipv6_only_node_joins_one_that_advertises_ipv4_first() -> None:
    both, six = configs(2)
    seeds = (f"[::1]:{both.router_port}",)
    # Nothing listens at its IPv4 address, so the nodes can connect only over IPv6.
    both = replace(both, bind_address="::1", advertise_address=NOBODY, attributes={OTHER_ADDRESS: "::1"}, seeds=())
    six = replace(six, bind_address="::1", advertise_address="::1", seeds=seeds)
    async with Node(both) as first, Node(six) as second:
        first.add(b"a key")
        await until(lambda: [holder.name for holder in second.holders(b"a key")] == [both.name])
        second.add(b"another")
        await until(lambda: [holder.name for holder in first.holders(b"another")] == [six.name])
