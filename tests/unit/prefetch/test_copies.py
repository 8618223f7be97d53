"""When a node fetches an image so that enough nodes have it."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from mirror.core.oci import Digest
from mirror.p2p.cluster.images_in_use import ClusterUses
from mirror.p2p.cluster.keys import UseWord, content_key
from mirror.p2p.cluster.rendezvous import Place
from mirror.prefetch.copies import AGAIN_S, PATIENCE_S, TURN_S, TURNS_MAX, Copies, Shortages, Spread
from tests.unit.prefetch.shared_cluster import SharedCluster, SharedNode

places = st.builds(Place, st.uuids().map(str), st.sampled_from(["", "a", "b", "c"]))
ROOT, LAYER = Digest.of(b"root"), Digest.of(b"layer")
IMAGES = {ROOT: {ROOT, LAYER}}


@given(st.binary(min_size=1), st.integers(1, 5), st.sets(places, max_size=8), st.sets(places, max_size=8))
def test_what_those_in_turn_fetch_is_enough_and_not_more(
    image: bytes, wanted: int, holders: set[Place], others: set[Place]
) -> None:
    before = Spread(image, wanted, list(holders), list(others - holders))
    turn = before.in_turn()[: before.lacking()]
    assert set(before.in_turn()) == {each.name for each in others - holders}
    after = holders | {each for each in others if each.name in turn}
    assert not Spread(image, wanted, list(after), list(others - after)).lacking() or not others - after
    assert len(after) <= max(len(holders) + 1, wanted)


@given(st.binary(min_size=1), st.permutations([Place(str(each), "ab"[each % 2]) for each in range(9)]))
def test_all_nodes_agree_on_whose_turn_it_is(image: bytes, others: list[Place]) -> None:
    assert Spread(image, 2, [], others).in_turn() == Spread(image, 2, [], sorted(others, key=str)).in_turn()


def test_zones_without_a_copy_come_first() -> None:
    others = [Place("here", "a"), Place("there", "b"), Place("also", "b"), Place("far", "c")]
    order = Spread(b"image", 3, [Place("holder", "a")], others).in_turn()
    assert {order[0], order[1]} in ({"there", "far"}, {"also", "far"})
    assert Spread(b"image", 2, [Place("x", "a"), Place("y", "a")], others).lacking() == 1, "they are in one zone"
    assert Spread(b"image", 1, [Place("x", "a")], others).lacking() == 0


def test_a_shortage_lasts_two_minutes_before_anybody_acts_and_others_join_in_later() -> None:
    shortages = Shortages()
    spread = Spread(b"image", 1, [], [Place("one", ""), Place("two", "")])
    first, second = spread.in_turn()
    assert not any(shortages.is_turn(name, spread, 100) for name in (first, second))
    assert not shortages.is_turn(first, spread, 99 + PATIENCE_S)
    assert shortages.is_turn(first, spread, 100 + PATIENCE_S)
    assert not shortages.is_turn(second, spread, 100 + PATIENCE_S)
    assert shortages.is_turn(second, spread, 100 + PATIENCE_S + TURN_S)
    assert not shortages.is_turn(first, Spread(b"image", 1, [Place("three", "")], []), 200 + PATIENCE_S)
    assert not shortages.is_turn(first, spread, 300 + PATIENCE_S), "it begins anew"


def test_only_so_many_nodes_try_what_nobody_can_have() -> None:
    shortages = Shortages()
    spread = Spread(b"image", 2, [], [Place(f"node-{number}", "") for number in range(100)])
    shortages.is_turn("node-0", spread, 0)
    acting = [each.name for each in spread.others if shortages.is_turn(each.name, spread, 30 * 24 * 3600)]
    assert len(acting) == 2 * TURNS_MAX


def look(copies: Copies, now: float) -> list[Digest]:
    """What a node fetches so that one has a copy."""
    return list(filter(None, copies.look(IMAGES, 1, now)))


def taker(cluster: SharedCluster, name: str, *content: Digest) -> tuple[SharedNode, Copies]:
    node = cluster.add(name)
    node.add_all(content_key(each) for each in content)
    uses = ClusterUses(node)  # type: ignore[arg-type]
    uses.say(UseWord.COPIES)
    return node, Copies(node, uses)  # type: ignore[arg-type]


def test_a_node_that_has_the_manifest_but_not_the_layers_is_no_copy() -> None:
    cluster = SharedCluster()
    taker(cluster, "discards", ROOT)
    _, copies = taker(cluster, "empty")
    assert look(copies, 0) == []
    cluster.nodes["discards"].remove(UseWord.COPIES.value)
    assert look(copies, PATIENCE_S) == [ROOT]
    taker(cluster, "whole", ROOT, LAYER)
    assert look(copies, PATIENCE_S) == []


def test_what_was_deleted_here_is_not_fetched_again_for_half_a_day() -> None:
    cluster = SharedCluster()
    node, copies = taker(cluster, "only", ROOT, LAYER)
    look(copies, 0)
    node.keys = {UseWord.COPIES.value}
    for at in (1.0, PATIENCE_S + 10, AGAIN_S):
        assert look(copies, at) == []
    assert look(copies, AGAIN_S + 10) == []
    assert look(copies, AGAIN_S + 10 + PATIENCE_S) == [ROOT]


def test_a_runtime_that_throws_layers_away_takes_no_copies() -> None:
    cluster = SharedCluster()
    _, keeps = taker(cluster, "keeps", ROOT, LAYER)
    _, discards = taker(cluster, "discards", ROOT)
    assert keeps.keeps_layers(IMAGES)
    assert not discards.keeps_layers(IMAGES)
    assert discards.keeps_layers({}), "nothing says otherwise"
