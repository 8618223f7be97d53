"""`doctor` warns about a loopback address in a cluster on a network."""

from dataclasses import replace

import pytest

from mirror.admin.doctor.cluster_checks import check_members
from tests.unit.admin.doctor.healthy_node import WELL, agent


@pytest.mark.parametrize(
    ("own", "other", "named"),
    [
        ("127.0.0.1", "192.0.2.2", ["a."]),
        ("192.0.2.1", "::1", ["b."]),
        ("127.0.0.1", "127.0.0.2", []),
        ("192.0.2.1", "node.test", []),
    ],
)
def test_a_loopback_address_is_reported_only_next_to_network_addresses(own: str, other: str, named: list[str]) -> None:
    facts = replace(WELL, agent=agent(me={"name": "a", "address": own}, members=[{"name": "b", "address": other}]))
    _, *warnings = check_members(facts)
    assert [warning.what.rpartition(" ")[2] for warning in warnings] == named
