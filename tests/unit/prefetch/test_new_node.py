"""Choosing the images that a new node fetches before it accepts pods."""

from hypothesis import given
from hypothesis import strategies as st

from gossip import Member
from gossip.state.epoch import Epoch
from mirror.core.oci import Digest
from mirror.p2p.cluster.images_in_use import PLATFORM
from mirror.p2p.cluster.keys import Use
from mirror.prefetch.new_node import ADVERTISING_S_MAX, ALONE_S, StartupWait, most_used, similar_members

OLD, NEW = Digest.of(b"old"), Digest.of(b"new")


def member(name: str, zone: str = "a", platform: str = "linux/amd64") -> Member:
    return Member(name, Epoch(1, 1), "10.0.0.1", 1, 2, zone, {PLATFORM: platform} if platform else {})


def image(name: str, digest: Digest = OLD) -> Use:
    return Use(f"registry.test/{name}:v1", digest)


NODES = [member(f"node-{number}") for number in range(5)]


def test_the_most_used_images_come_first_and_rare_ones_not_at_all() -> None:
    used = {image("rare"): NODES[:3], image("four"): NODES[:4], image("all"): NODES, image("also"): NODES[1:]}
    assert most_used(used, NODES, 80) == [image(name).image for name in ("all", "also", "four")]
    assert most_used(used, [], 80) == []


def test_a_tag_that_moved_is_one_image() -> None:
    assert most_used({image("app", OLD): NODES[:2], image("app", NEW): NODES[2:4]}, NODES, 80) == [image("app").image]


@given(st.dictionaries(st.sampled_from("abcdef"), st.sets(st.sampled_from(range(5)))), st.integers(1, 100))
def test_exactly_the_images_that_reach_the_percentage_are_fetched(users: dict[str, set[int]], percent: int) -> None:
    used = {image(name): [NODES[number] for number in who] for name, who in users.items() if who}
    wanted = most_used(used, NODES, percent)
    assert set(wanted) == {image(name).image for name, who in users.items() if who and len(who) / 5 >= percent / 100}
    counts = [len(next(who for use, who in used.items() if use.image == name)) for name in wanted]
    assert counts == sorted(counts, reverse=True)


def test_established_nodes_of_the_same_zone_and_platform_are_preferred() -> None:
    me, near, far, arm, new = (
        member("me"),
        member("near"),
        member("far", "b"),
        member("arm", platform="linux/arm64"),
        member("new"),
    )
    assert similar_members(me, [near, far, arm, new], [new]) == [near]
    assert similar_members(me, [far, arm], []) == [far], "the first node of a zone uses other zones"
    assert similar_members(me, [new, far], [new, far]) == [new], "new nodes are used if all nodes are new"
    assert similar_members(me, [arm], []) == []


def test_a_new_node_decides_once_the_others_have_advertised_their_images() -> None:
    hearing = StartupWait(100.0)
    assert not hearing.is_over(101, [], [], behind=False)
    job_agent = member("jobs", platform="")
    assert not hearing.is_over(102, [*NODES, job_agent], NODES, behind=True)
    assert not hearing.is_over(103, [*NODES, job_agent], NODES[1:], behind=False)
    assert hearing.is_over(103, [*NODES, job_agent], NODES, behind=False), "a job agent is not waited for"
    assert hearing.is_over(102 + ADVERTISING_S_MAX, NODES, [], behind=True), "it does not wait for ever"


def test_the_first_node_of_a_cluster_has_nothing_to_wait_for() -> None:
    hearing = StartupWait(100.0)
    assert not hearing.is_over(99 + ALONE_S, [], [], behind=False)
    assert hearing.is_over(100 + ALONE_S, [], [], behind=False)
