"""Sharing facts about tags, and the kill switch, between nodes."""

from random import Random

import pytest

from mirror.core.oci import Digest, Repository, Tag
from mirror.p2p.cluster import tags as cluster_tags_module
from mirror.p2p.cluster.keys import SwitchKey, TagFact, TagKey, TagStatus, fact_key, tag_group
from mirror.p2p.cluster.tag_precedence import SKEW_S_MAX, Fact, Origin
from mirror.p2p.cluster.tags import VERIFIED_S_MAX, ClusterTags, Verified
from tests.unit.p2p.cluster.fake_node import NOW, FakeNode, cluster_tags

REPOSITORY = Repository("registry.test:5000", "lib/app")
TAG = Tag("v1")
OLD, NEW = Digest.of(b"old"), Digest.of(b"new", "sha512")


@pytest.fixture
def node() -> FakeNode:
    return FakeNode()


def stored(digest: Digest, at: int) -> bytes:
    return TagKey(TagFact.STORED, at, digest, tag_group(REPOSITORY, TAG)).key


def verified(digest: Digest, at: int) -> bytes:
    return TagKey(TagFact.VERIFIED, at, digest, tag_group(REPOSITORY, TAG)).key


def test_verified_and_stored_digests_are_kept_apart_and_the_newest_of_each_applies(node: FakeNode) -> None:
    node.keys = {verified(OLD, NOW - 50), verified(NEW, NOW - 10), stored(OLD, NOW - 1), stored(NEW, NOW - 2)}
    known = cluster_tags(node).known(REPOSITORY, TAG, NOW)
    assert known == TagStatus(NEW, NOW - 10, OLD)
    assert known.last == NEW, "a store that dated its old image anew does not make the cluster stale"
    assert known.fresh(NOW, 11) == NEW
    assert known.fresh(NOW, 10) is None


def test_a_tag_has_no_more_facts_to_parse_if_more_holders_have_dated_it(node: FakeNode) -> None:
    node.keys = {stored(NEW, NOW - age) for age in range(1000)}
    assert [fact.at_ms // 1000 for fact in cluster_tags(node).known(REPOSITORY, TAG, NOW).facts] == [NOW - 999, NOW]


def test_the_keys_that_are_skipped_as_repeats_decide_nothing(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    chance, group = Random(1), tag_group(REPOSITORY, TAG)

    def key() -> bytes:
        at = NOW + chance.choice([-VERIFIED_S_MAX, -50, 0, SKEW_S_MAX, 5000]) + chance.randint(-2, 2)
        digest, word = chance.choice([OLD, NEW]), chance.choice(words)
        if isinstance(word, Origin):
            return fact_key(group, Fact(word, at * 1000, digest))
        return TagKey(word, at, None if word is TagFact.INVALIDATED else digest, group).key

    def decision() -> tuple[object, ...]:
        known = cluster_tags(node).known(REPOSITORY, TAG, NOW + 0.5)
        return known, known.meaning, known.recalled, known.shown

    for _ in range(500):
        words = [TagFact.STORED, *chance.sample([*TagFact, Origin.PULL, Origin.IMPORT, Origin.REGISTRY], 2)]
        node.keys = {key() for _ in range(chance.randrange(30))}
        decided = decision()
        with monkeypatch.context() as patch:
            patch.setattr(cluster_tags_module, "without_repeats", lambda keys, _now: keys)
            assert decision() == decided


def test_a_direct_pull_counts_only_if_no_agent_has_had_an_answer_since(node: FakeNode) -> None:
    def pulled_directly(failing_s: float | None, registry: str = REPOSITORY.registry) -> bool:
        return cluster_tags(node).pulled_directly(registry, failing_s, NOW)

    node.keys = {stored(OLD, NOW - 60)}
    assert not pulled_directly(None), "an import is no evidence"
    node.add(fact_key(tag_group(REPOSITORY, Tag("other")), Fact(Origin.PULL, (NOW - 50) * 1000, NEW)))
    assert (pulled_directly(None), pulled_directly(60), pulled_directly(40)) == (True, True, False)
    assert not pulled_directly(None, "registry.test")
    node.add(verified(OLD, NOW - 10))
    assert not pulled_directly(None)


def test_tags_verified_elsewhere_are_listed_newest_first_with_a_member(node: FakeNode) -> None:
    node.keys = {verified(OLD, NOW - 50), verified(NEW, NOW - 10), stored(OLD, NOW), b"T of no sense"}
    assert cluster_tags(node).verified_elsewhere(2) == [
        Verified("other", REPOSITORY, TAG, NEW),
        Verified("other", REPOSITORY, TAG, OLD),
    ]
    assert len(cluster_tags(node).verified_elsewhere(1)) == 1


@pytest.mark.parametrize("at", [NOW - VERIFIED_S_MAX, NOW + SKEW_S_MAX + 1])
def test_an_expired_or_future_verification_is_ignored(node: FakeNode, at: int) -> None:
    node.keys = {verified(NEW, at), stored(OLD, 5)}
    assert cluster_tags(node).known(REPOSITORY, TAG, NOW).last == OLD


def test_a_verification_from_a_clock_that_is_hours_ahead_is_the_last_known_but_not_fresh(node: FakeNode) -> None:
    node.keys = {verified(NEW, NOW + 7200), stored(OLD, 5)}
    this = cluster_tags(node)
    known = this.known(REPOSITORY, TAG, NOW)
    assert (known.last, known.fresh(NOW, 300)) == (NEW, None)
    this.verified(REPOSITORY, TAG, NEW, NOW, 60, mirror_url="")
    assert len(node.keys) == 2, "pulls do not each publish a key until then"


def test_a_recent_verification_by_any_node_is_not_published_again(node: FakeNode) -> None:
    this = cluster_tags(node)
    node.keys = {verified(OLD, NOW - 5)}
    this.verified(REPOSITORY, TAG, OLD, NOW, 60, mirror_url="")
    assert node.keys == {verified(OLD, NOW - 5)}
    this.verified(REPOSITORY, TAG, OLD, NOW + 60, 60, mirror_url="")
    assert node.keys == {verified(OLD, NOW - 5), verified(OLD, NOW + 60)}
    this.verified(REPOSITORY, TAG, NEW, NOW + 61, 60, mirror_url="")
    assert node.keys == {verified(OLD, NOW - 5), verified(NEW, NOW + 61)}, (
        "a node keeps only its own latest verification"
    )


def test_a_delayed_older_answer_does_not_replace_a_newer_one(node: FakeNode) -> None:
    this = cluster_tags(node)
    this.verified(REPOSITORY, TAG, NEW, NOW + 0.4, 60, mirror_url="")
    this.verified(REPOSITORY, TAG, OLD, NOW - 0.1, 60, mirror_url="")
    assert node.keys == {verified(NEW, NOW)}


def test_a_verification_is_withdrawn_when_another_node_has_a_newer_digest(node: FakeNode) -> None:
    this = cluster_tags(node)
    this.verified(REPOSITORY, TAG, OLD, NOW, 60, mirror_url="")
    this.tidy(NOW + 1)
    assert node.keys == {verified(OLD, NOW)}
    node.keys.add(verified(NEW, NOW + 2))
    node.keys.add(stored(NEW, NOW + 3))
    this.tidy(NOW + 4)
    node.keys.discard(verified(NEW, NOW + 2))  # that node goes away
    assert this.known(REPOSITORY, TAG, NOW + 5).last == NEW


def test_an_invalidation_outranks_a_clock_that_is_ahead_until_the_registry_is_asked(node: FakeNode) -> None:
    node.keys = {verified(OLD, NOW + 30)}
    this = cluster_tags(node)
    this.invalidate(REPOSITORY, TAG, NOW)
    assert this.known(REPOSITORY, TAG, NOW).fresh(NOW, 300) is None
    this.verified(REPOSITORY, TAG, NEW, NOW + 31, 60, mirror_url="")
    assert this.known(REPOSITORY, TAG, NOW + 31).fresh(NOW + 31, 300) == NEW


def test_a_verification_after_an_invalidation_is_published_at_once(node: FakeNode) -> None:
    this = cluster_tags(node)
    this.verified(REPOSITORY, TAG, OLD, NOW, 60, mirror_url="")
    this.invalidate(REPOSITORY, TAG, NOW + 1)
    this.verified(REPOSITORY, TAG, OLD, NOW + 2, 60, mirror_url="")
    assert this.known(REPOSITORY, TAG, NOW + 2).fresh(NOW + 2, 300) == OLD


@pytest.mark.slow
def test_a_nodes_verifications_are_limited_and_expire_after_a_day(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node, "keys_in_group", lambda _: [])  # each tag is new, and the fake would search all keys
    this = cluster_tags(node)
    for number in range(cluster_tags_module.VERIFIED_MAX + 2):
        this.verified(REPOSITORY, Tag(f"v{number}"), OLD, NOW, 60, mirror_url="")
    assert len(node.keys) == cluster_tags_module.VERIFIED_MAX
    this.tidy(NOW + VERIFIED_S_MAX + 10)
    assert node.keys == set()


def is_on(each: ClusterTags) -> bool:
    return each.mirroring


def test_every_node_repeats_the_switch_so_that_it_outlives_the_node_that_set_it(node: FakeNode) -> None:
    one, other = cluster_tags(node), cluster_tags(node)
    assert is_on(one)
    one.switch(on=False, now=NOW)
    assert not is_on(other)
    one.tidy(NOW + 1)
    other.tidy(NOW + 1)
    assert node.keys == {SwitchKey(NOW, mirroring=False).key}, "all nodes repeat the same key"
    one.switch(on=True, now=NOW - 30)
    assert is_on(other), "the last change applies, even if its clock is behind"
    node.keys.discard(SwitchKey(NOW, mirroring=False).key)
    other.tidy(NOW + 2)
    assert node.keys == {SwitchKey(NOW + 1, mirroring=True).key}


def test_a_repositorys_tags_are_those_with_a_last_known_digest(node: FakeNode) -> None:
    def stored_as(name: str) -> bytes:
        return TagKey(TagFact.STORED, NOW, OLD, name.encode()).key

    node.keys = {
        verified(NEW, NOW - 10),
        stored(OLD, NOW),
        stored_as(f"{REPOSITORY}:v2"),
        stored_as(f"{REPOSITORY}:not a tag"),
        stored_as(f"{REPOSITORY}er:v3"),
        stored_as("registry.test/lib/app:v4"),
        TagKey(TagFact.INVALIDATED, NOW, None, f"{REPOSITORY}:v5".encode()).key,
        TagKey(TagFact.VERIFIED, NOW - VERIFIED_S_MAX - 1, OLD, f"{REPOSITORY}:v6".encode()).key,
    }
    assert sorted(tag.name for tag in cluster_tags(node).tags(REPOSITORY, NOW)) == ["v1", "v2"]
