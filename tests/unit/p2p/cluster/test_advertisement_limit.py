"""What the cluster is told of a store that has too much: first the tags, then the latest."""

from __future__ import annotations

from random import Random

import pytest

from mirror.p2p.cluster.advertisement_limit import Advertised


def told(advertised: Advertised, known: set[bytes]) -> set[bytes]:
    """What the cluster knows after the changes, each of which changes something."""
    withdrawn, added = map(set, advertised.changes())
    assert withdrawn <= known
    assert not added & known
    known.difference_update(withdrawn)
    known.update(added)
    return known


def test_the_latest_are_told_and_the_others_come_back_when_there_is_room() -> None:
    advertised, known = Advertised(2), set[bytes]()
    for key in (b"1", b"2", b"3", b"4"):
        advertised.add(key)
    assert told(advertised, known) == {b"3", b"4"}
    assert advertised.left_out == 2
    advertised.remove(b"4")
    assert told(advertised, known) == {b"2", b"3"}
    advertised.add(b"5")
    assert told(advertised, known) == {b"3", b"5"}


def test_a_tag_and_its_manifest_take_the_place_of_what_no_tag_means() -> None:
    advertised, known = Advertised(3), set[bytes]()
    for key in (b"manifest", b"2", b"3", b"4"):
        advertised.add(key)
    assert told(advertised, known) == {b"2", b"3", b"4"}
    advertised.add_tag(b"tag", b"manifest")
    assert told(advertised, known) == {b"tag", b"manifest", b"4"}
    advertised.remove_tag(b"tag")
    assert told(advertised, known) == {b"2", b"3", b"4"}


@pytest.mark.parametrize("seed", range(20))
def test_whatever_comes_and_goes_no_tag_is_left_out_for_anything_else(seed: int) -> None:
    chance, room = Random(seed), 8
    advertised, known = Advertised(room), set[bytes]()
    content: set[bytes] = set()
    tags: dict[bytes, bytes] = {}
    for _ in range(200):
        key, tag = b"object %d" % chance.randrange(12), b"tag %d" % chance.randrange(6)
        match chance.randrange(4):
            case 0:
                content.add(key)
                advertised.add(key)
            case 1:
                content.discard(key)
                advertised.remove(key)
            case 2 if tag not in tags:
                tags[tag] = key
                advertised.add_tag(tag, key)
            case 3 if tag in tags:
                del tags[tag]
                advertised.remove_tag(tag)
        everything = content | tags.keys()
        first = everything & {*tags, *tags.values()}
        assert told(advertised, known) <= everything
        assert len(known) == min(room, len(everything)) == len(everything) - advertised.left_out
        assert first <= known or known <= first
