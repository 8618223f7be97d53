"""Which keys are advertised when a store has too many: first the tags, then the newest objects."""

from random import Random

import pytest

from mirror.p2p.cluster.advertisement_limit import AdvertisedKeys


def published(advertised: AdvertisedKeys, known: set[bytes]) -> set[bytes]:
    """Apply the pending changes to `known` and return it. Asserts that no change is redundant."""
    withdrawn, added = map(set, advertised.changes())
    assert withdrawn <= known
    assert not added & known
    known.difference_update(withdrawn)
    known.update(added)
    return known


def test_the_newest_objects_are_advertised_and_older_ones_return_when_they_fit() -> None:
    advertised, known = AdvertisedKeys(2), set[bytes]()
    for key in (b"1", b"2", b"3", b"4"):
        advertised.add(key)
    assert published(advertised, known) == {b"3", b"4"}
    assert advertised.left_out == 2
    advertised.remove(b"4")
    assert published(advertised, known) == {b"2", b"3"}
    advertised.add(b"5")
    assert published(advertised, known) == {b"3", b"5"}


def test_a_tag_and_its_manifest_displace_untagged_objects() -> None:
    advertised, known = AdvertisedKeys(3), set[bytes]()
    for key in (b"manifest", b"2", b"3", b"4"):
        advertised.add(key)
    assert published(advertised, known) == {b"2", b"3", b"4"}
    advertised.add_tag(b"tag", b"manifest")
    assert published(advertised, known) == {b"tag", b"manifest", b"4"}
    advertised.remove_tag(b"tag")
    assert published(advertised, known) == {b"2", b"3", b"4"}


@pytest.mark.parametrize("seed", range(20))
def test_no_sequence_of_changes_omits_a_tag_in_favour_of_another_object(seed: int) -> None:
    chance, limit = Random(seed), 8
    advertised, known = AdvertisedKeys(limit), set[bytes]()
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
        assert published(advertised, known) <= everything
        assert len(known) == min(limit, len(everything)) == len(everything) - advertised.left_out
        assert first <= known or known <= first
