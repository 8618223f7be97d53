"""Encoding and parsing the keys of the index, including arbitrary bytes from other members."""

from hypothesis import given
from hypothesis import strategies as st

from mirror.core.oci import Digest, Repository, Tag
from mirror.p2p.cluster.keys import (
    SWITCH_GROUP,
    USE_GROUP,
    SwitchKey,
    TagFact,
    TagKey,
    Use,
    UseFlag,
    content_key,
    group_of,
    tag_group,
)

REPOSITORY = Repository("registry.test:5000", "lib/app")
TAG = Tag("v1")
OLD, NEW = Digest.of(b"old"), Digest.of(b"new", "sha512")


@given(st.binary(max_size=120), st.sampled_from([b"", b"T", b"V", b"I", b"K", b"U", b"U\x01"]))
def test_parsing_arbitrary_bytes_raises_nothing(key: bytes, word: bytes) -> None:
    group_of(word + key)
    Use.parse(word + key)


@given(st.integers(0, 2**63), st.sampled_from([OLD, NEW]), st.sampled_from(TagFact))
def test_a_tag_key_round_trips(at: int, digest: Digest, word: TagFact) -> None:
    element = TagKey(word, at, None if word is TagFact.INVALIDATED else digest, tag_group(REPOSITORY, TAG))
    assert TagKey.parse(element.key) == element
    assert group_of(element.key) == b"registry.test:5000/lib/app:v1"


def test_a_content_key_has_33_bytes_and_no_group() -> None:
    assert group_of(content_key(OLD)) is None
    assert len(content_key(OLD)) == 33


@given(st.integers(0, 2**63), st.booleans())
def test_a_switch_key_round_trips(at: int, mirroring: bool) -> None:
    element = SwitchKey(at, mirroring)
    assert SwitchKey.parse(element.key) == element
    assert group_of(element.key) == SWITCH_GROUP
    assert TagKey.parse(element.key) is None


@given(st.sampled_from(["registry.test:5000/lib/app:v1", "docker.io/library/nginx:latest", "r.io/a/b"]))
def test_a_use_key_round_trips(name: str) -> None:
    for digest in (OLD, NEW):
        use = Use(name if name.count(":") else f"{name}@{digest}", digest)
        assert Use.parse(use.key) == use
        assert group_of(use.key) == USE_GROUP
        assert TagKey.parse(use.key) is None


def test_use_flags_are_in_the_use_group_but_do_not_parse_as_uses() -> None:
    for word in UseFlag:
        assert group_of(word.value) == USE_GROUP
        assert Use.parse(word.value) is None
