"""What a full table of grants drops."""

import pytest

from mirror.p2p.cluster import grant_table
from mirror.p2p.cluster.grant_table import WHOLE_REGISTRY, Grant, GrantTable
from mirror.p2p.cluster.keys import REPOSITORY_ID_BYTES

ANN, BOB = b"a" * 16, b"b" * 16
SUSPENSION = Grant(WHOLE_REGISTRY.ljust(REPOSITORY_ID_BYTES, b"r"), ANN, 0, allows=False)


def yes(number, client=ANN):
    return Grant(bytes([number]) * REPOSITORY_ID_BYTES, client, number, allows=True)


@pytest.fixture
def full(monkeypatch):
    monkeypatch.setattr(grant_table, "REPOSITORIES_MAX", 8)
    table = GrantTable(lambda _identity: False)
    for grant in SUSPENSION, *map(yes, range(1, 8)):
        table.merge(grant)
    return table


def test_a_new_repository_displaces_the_oldest_one_and_not_an_older_suspension(full):
    assert full.merge(yes(8)) == [yes(1)]


def test_a_new_client_of_a_known_repository_displaces_nothing(full):
    assert full.merge(yes(7, BOB)) == []
