"""Choosing coordinators: all nodes agree, and a member that leaves affects only the objects that it coordinated."""

import time
from collections import Counter
from hashlib import blake2b

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.p2p.cluster.rendezvous import RANKS, LiveMember, Roster

KEYS = [f"registry.test sha256:{number:064x}".encode() for number in range(2000)]
places = st.lists(
    st.builds(LiveMember, st.text(max_size=8), st.sampled_from("abc")), min_size=1, max_size=20, unique=True
)


def roster(me: LiveMember, members: list[LiveMember]) -> Roster:
    return Roster(me, [place for place in members if place != me])


def nodes(count: int, zones: str = "a") -> list[LiveMember]:
    return [LiveMember(f"node-{number}", zones[number % len(zones)]) for number in range(count)]


@pytest.mark.slow
@given(places, st.binary(max_size=40), st.randoms())
def test_all_nodes_choose_the_same_coordinators_whatever_the_order_of_members(
    members: list[LiveMember], key: bytes, random: object
) -> None:
    known = [roster(me, members[::-1] if number % 2 else members) for number, me in enumerate(members)]
    assert len({tuple(each.in_cluster(key)) for each in known}) == 1
    for zone in "abc":
        inside = {tuple(each.in_zone(key)) for each in known if each.me.zone == zone}
        assert len(inside) <= 1


@given(places, st.binary(max_size=40))
def test_coordinators_are_members_of_their_zone_each_named_once(members: list[LiveMember], key: bytes) -> None:
    here = roster(members[0], members)
    named = here.in_zone(key)
    inside = {place.name for place in members if place.zone == members[0].zone}
    assert set(named) <= inside
    assert len(named) == min(RANKS, sum(place.zone == members[0].zone for place in members))


def test_only_the_objects_of_a_leaving_member_move_and_they_move_to_the_next_in_rank() -> None:
    members = nodes(50)
    before = roster(members[0], members)
    gone = members[7]
    after = roster(members[0], [place for place in members if place != gone])
    moved = 0
    for key in KEYS:
        first, second, *_ = before.in_cluster(key)
        moved += first == gone.name
        assert after.in_cluster(key)[0] == (second if first == gone.name else first)
    assert moved


def test_every_member_coordinates_about_an_equal_share() -> None:
    """2,000 objects over 20 members are 100 each, with a standard deviation of 10 if the hash is even."""
    members = nodes(20)
    first = Counter(roster(members[0], members).in_cluster(key)[0] for key in KEYS)
    assert len(first) == len(members)
    assert max(first.values()) <= 1.5 * len(KEYS) / len(members)
    assert min(first.values()) >= 0.5 * len(KEYS) / len(members)


def test_the_objects_of_a_leaving_member_spread_over_the_other_members() -> None:
    members = nodes(20)
    here = roster(members[0], members)
    second = Counter(here.in_cluster(key)[1] for key in KEYS if here.in_cluster(key)[0] == members[3].name)
    assert len(second) >= 15, "about 100 objects go to 19 others"


def test_a_node_alone_coordinates_everything_itself() -> None:
    alone = Roster(LiveMember("me", ""), ())
    assert alone.in_zone(b"key") == alone.in_cluster(b"key") == ["me"]
    assert (alone.size, alone.zoned) == (1, False)


def test_a_roster_is_zoned_if_a_member_is_in_another_zone() -> None:
    members = nodes(6, "ab")
    assert roster(members[0], members).zoned
    assert not roster(members[0], members[::2]).zoned


def test_ranking_a_thousand_members_costs_about_as_much_as_hashing_their_names() -> None:
    """The two take turns, and only this thread's CPU time counts."""
    members = nodes(1000)
    here = roster(members[0], members)
    ranking_s = hashing_s = 0.0
    for key in KEYS[:50]:
        began = time.thread_time()
        here.in_cluster(key)
        ranked = time.thread_time()
        for member in members:
            blake2b(member.name.encode() + key).digest()
        ranking_s += ranked - began
        hashing_s += time.thread_time() - ranked
    assert ranking_s < 20 * hashing_s  # coverage traces only the ranking, which makes it several times slower
