"""The packed table of grants equals a plain dictionary, and a full one loses only grants of its largest group."""

from collections import Counter
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from mirror.p2p.cluster.grant_clients import ANYBODY, Form, group_of
from mirror.p2p.cluster.grant_table import Grant, GrantTable

LIMIT = 6
# With so few different bytes, a client also occurs across the borders of other records.
USERS = [Form.PASSWORD.value + bytes([0, user]) + bytes(8) for user in range(4)]
CLIENTS = [ANYBODY, *(user + bytes([number]) for user in USERS for number in range(4))]
GRANTS = st.builds(
    Grant, st.sampled_from([b"a" * 12, b"b" * 12]), st.sampled_from(CLIENTS), st.integers(0, 9), st.booleans()
)


def group(grant):
    return grant.identity, group_of(grant.client), grant.allows


@given(st.lists(GRANTS, max_size=60), st.integers(1, 2 * LIMIT))
def test_the_table_keeps_the_latest_grants_and_ranks_them(merged, rank_max):
    table, plain = GrantTable(lambda _: True), {}
    for grant in merged:
        assert Grant.parse(grant.key) == grant
        before = dict(plain)
        if grant[:2] not in plain or grant.order > plain[grant[:2]].order:
            plain[grant[:2]] = grant
        with patch("mirror.p2p.cluster.grant_table.CLIENTS_MAX", LIMIT):
            displaced = table.merge(grant)
        if (
            len(own := [each for each in plain.values() if each.identity == grant.identity and each.client != ANYBODY])
            > LIMIT
        ):
            (dropped,) = set(plain.values()) - set(table.grants())
            sizes = Counter(map(group, own))
            assert dropped.client != ANYBODY
            assert sizes[group(dropped)] == max(sizes.values())
            assert dropped.at_ms == min(each.at_ms for each in own if group(each) == group(dropped))
            del plain[dropped[:2]]
        assert (displaced is None) == (plain == before)
        assert set(displaced or ()) == set(before.values()) - set(plain.values())
    assert all(table.get(b"a" * 12, each) == plain.get((b"a" * 12, each)) for each in CLIENTS)
    for grant in plain.values():
        members = sorted((each.at_ms, each.client) for each in plain.values() if group(each) == group(grant))
        assert table.rank(grant) == len(members) + members[::-1].index((grant.at_ms, grant.client))
    assert set(table.grants(rank_max)) == {each for each in plain.values() if table.rank(each) <= rank_max}
