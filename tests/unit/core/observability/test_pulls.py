"""Requests are grouped into pulls, and a pull counts as served or failed only if it was."""

import random

import pytest

from mirror.commands.top import _unserved_lines
from mirror.core.observability.pulls import PULLS_MAX, QUEUED_S_MAX, QUIET_S
from mirror.core.observability.repeats import OWN_CLIENT
from mirror.core.oci import OCI_INDEX, OCI_MANIFEST
from mirror.core.registry_state import RegistryState
from mirror.prefetch.jobs import JobRequest, Source
from tests.support.pull_history import SIZE, History, digest


def test_retries_without_a_layer_are_failures_and_neither_served_nor_saved():
    node = History(RegistryState.DOWN)
    node.start("v1", "config", "layer")
    node.blob("config")
    assert node.counts() == {}, "the outcome is not known yet"
    for _ in range(2):
        node.blob("layer", 503)
        node.now += 10
        node.tag("v1")
    node.blob("layer", 503)
    node.now += 2 * QUIET_S
    assert node.outcomes() == [("v1", "failed")] * 3
    assert node.counts() == {"failed_pulls": 3}
    assert [each.status for each in node.journal.recent()] == [503, 503, 503, 200, 200]
    _, line, reason, _ = _unserved_lines(node.pulls())
    assert line.endswith("FAILED  registry.test/app:v1")
    assert f"no source for blob {str(digest('layer'))[:19]}: the registry is down" in reason


@pytest.mark.parametrize("has_layer", [False, True])
def test_a_pull_in_an_outage_counts_when_it_is_complete_or_quiet(has_layer):
    node = History(RegistryState.DOWN)
    node.start("v1", "config", "layer")
    node.blob("config")
    if has_layer:
        node.now += 2 * QUIET_S
    else:
        node.blob("layer")
    assert node.counts() == {"outage_pulls": 1, "pulls": 1, "served_bytes": 200 if has_layer else 300}


@pytest.mark.parametrize("state", [RegistryState.UP, RegistryState.CUT_OFF])
@pytest.mark.parametrize("status", [401, 404, 503])
def test_a_fallback_to_a_working_registry_is_no_failure_even_if_an_outage_follows(state, status):
    node = History(state)
    node.start("v1", "layer")
    node.blob("layer", status)
    node.now += 2 * QUIET_S
    node.report(RegistryState.DOWN)
    assert node.outcomes() == [("v1", "fallback")]
    assert node.counts() == {"pulls": 1, "served_bytes": 100}
    assert [each.status for each in node.journal.recent()] == [200]


@pytest.mark.parametrize(
    ("status", "state"), [(503, RegistryState.DOWN), (401, RegistryState.DOWN), (503, RegistryState.RATE_LIMITED)]
)
def test_an_unknown_tag_has_failed_if_the_outage_is_detected_afterwards(status, state):
    node = History(RegistryState.UP)
    node.tag("v1", status)
    node.now += 20
    node.report(state)
    node.now += 20
    assert node.outcomes() == [("v1", "failed")]


@pytest.mark.parametrize(("state", "outcome"), [(RegistryState.UP, "failed"), (RegistryState.CUT_OFF, "fallback")])
def test_a_retry_shows_that_a_pull_failed_without_a_known_outage(state, outcome):
    node = History(state)
    node.start("v1", "layer")
    node.blob("layer", 503)
    exported = node.exported("pulls")
    node.now += 300
    node.tag("v1")
    node.blob("layer", 503)
    assert node.outcomes() == [("v1", outcome)] * 2
    assert ("pulls" in node.counts()) == (outcome == "fallback")
    assert node.exported("pulls") == exported == 1, "a counter never decreases"


def test_of_simultaneous_pulls_of_a_repository_only_those_that_need_the_layer_fail():
    node = History(RegistryState.DOWN)
    node.tag("v1")
    node.start("v1", "old")
    node.start("v2", "new")
    node.blob("old", 503)
    node.blob("new")
    assert node.outcomes() == [("v1", "failed"), ("v1", "failed"), ("v2", "served")]


def test_a_challenge_an_attestation_and_missing_signatures_are_part_of_one_good_pull():
    node = History(RegistryState.DOWN)
    node.tag("v1", 401)
    assert node.outcomes() == []
    node.tag("v1", authorization="Bearer token")
    node.manifest("v1", "image", "attestation", media_type=OCI_INDEX)
    node.manifest("image", "layer")
    node.manifest("attestation", "statement")
    node.blob("statement")
    assert node.counts() == {}
    node.tag(f"sha256-{'0' * 64}", 503)
    node.blob("layer")
    node.now += 2 * QUIET_S
    assert node.outcomes() == [("v1", "served")]


def test_a_pull_whose_runtime_got_past_a_rate_limit_has_not_failed():
    node = History(RegistryState.RATE_LIMITED)
    node.tag("v1", 503)
    node.manifest("v1", "layer")
    node.blob("layer")
    node.now += 2 * QUIET_S
    assert node.outcomes() == [("v1", "served")]


@pytest.mark.parametrize(("queue_s", "outcome"), [(120, "served"), (QUEUED_S_MAX + 1, "failed")])
def test_a_pull_that_waits_behind_another_download_has_not_failed(queue_s, outcome):
    node = History(RegistryState.RATE_LIMITED)
    node.start("ahead", "large")
    node.unfinished = ends = []
    node.blob("large")
    node.unfinished = None
    node.tag("v1", 503)
    for _ in range(int(queue_s)):
        node.now += 1
        node.report(RegistryState.RATE_LIMITED)
    assert node.counts().get("failed_pulls", 0) == (outcome == "failed")
    ends.pop()()
    node.now += QUIET_S / 2
    node.manifest("v1", "layer")
    node.blob("layer")
    node.now += 2 * QUIET_S
    assert node.outcomes()[:2] == [("ahead", "served"), ("v1", outcome)]


def test_a_pull_also_waits_behind_downloads_that_spend_their_time_before_the_first_byte():
    node = History(RegistryState.RATE_LIMITED)
    layers = [f"layer{number}" for number in range(12)]
    node.start("ahead", *layers)
    node.tag("v1", 503)
    for layer in layers:
        node.now += 10
        node.report(RegistryState.RATE_LIMITED)
        node.blob(layer)
    assert "failed_pulls" not in node.counts()
    node.now += QUIET_S + 1
    node.report(RegistryState.RATE_LIMITED)
    assert node.counts()["failed_pulls"] == 1


def test_lookups_at_a_working_registry_are_not_listed_and_the_list_is_bounded():
    node = History(RegistryState.UP)
    node.tag("v1")
    node.tag("mistyped", 404)
    assert node.outcomes() == []
    for number in range(2 * PULLS_MAX):
        node.start(f"v{number}", "layer")
        node.now -= 0.19  # so that no pull closes by itself
    assert len(node.pulls()) == len(node.journal.pulls._open) == PULLS_MAX


def test_the_agents_own_client_counts_neither_as_served_nor_as_failed_and_fails_no_pods_pull():
    node = History(RegistryState.DOWN)
    node.user_agent = OWN_CLIENT
    node.tag("checked")
    node.tag("v1")
    node.user_agent = ""
    node.tag("v1")
    node.user_agent = OWN_CLIENT
    node.manifest("v1", "discarded layer")
    node.blob("discarded layer", 503)
    node.now += 2 * QUIET_S
    assert [(each["prefetch"], each["outcome"]) for each in node.pulls()] == [(False, "served"), (True, "failed")]
    assert node.counts() == {"outage_pulls": 1}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_any_sequence_of_requests_keeps_the_counters_and_the_memory_in_bounds(seed, monkeypatch):
    monkeypatch.setattr("mirror.core.observability.pulls.PULLS_MAX", limit := 2 + 3 * seed)
    rng, node = random.Random(seed), History(RegistryState.UP)
    tracker, node.unfinished = node.journal.pulls, []
    for _ in range(2000):
        name, status = rng.choice("abcdef"), rng.choice([200] * 5 + [401, 403, 404, 416, 503, 503])
        node.user_agent = rng.choice(["", "", OWN_CLIENT])
        node.now += rng.choice([0] * 30 + [2, 10, 40])
        match rng.randrange(6):
            case 0:
                node.tag(name, status, rng.choice([None, "Bearer token"]))
            case 1:
                listed = rng.sample("abcdef", rng.randrange(4))
                node.manifest(name, *listed, media_type=rng.choice([OCI_INDEX, OCI_MANIFEST]), status=status)
            case 2:
                node.blob(name, status)
            case 3:
                node.report(rng.choice(list(RegistryState)))
            case _ if node.unfinished:
                node.unfinished.pop(rng.randrange(len(node.unfinished)))()
        assert min(tracker.outage_pulls, tracker.failed_pulls, tracker.unsaved_pulls, tracker.unsaved_bytes) >= 0
        assert len(tracker._open) <= limit
    for end in node.unfinished:
        end()
    node.now += 2 * QUIET_S
    assert len(node.pulls()) == limit
    assert tracker._open == tracker._by_repository == tracker._running == {}


def test_a_failed_pull_is_recent_for_a_while_and_a_failed_prefetch_never():
    node = History(RegistryState.DOWN)
    for node.user_agent, is_reported in ((OWN_CLIENT, False), ("containerd/v2", True)):
        node.tag("gone", 503)
        assert node.journal.pulls.has_failed_within(600) == is_reported
    node.now += 601
    assert not node.journal.pulls.has_failed_within(600)


@pytest.mark.parametrize(("source", "pulls"), [(Source.COPIES, 0), (Source.RESTORE, 0), (Source.ROLLOUT, 1)])
def test_a_spare_copy_is_no_saving_but_a_prefetch_and_a_pods_pull_beside_it_are(source, pulls):
    node = History(RegistryState.UP)
    node.jobs.add(JobRequest("registry.test/app:job", source))
    node.jobs.pulls("registry.test/app:job")
    for node.user_agent, tag in ((OWN_CLIENT, "job"), ("containerd/v2", "pod")):
        node.start(tag, f"layer of {tag}")
        node.blob(f"layer of {tag}")
    assert node.counts() == {"pulls": 1 + pulls, "served_bytes": 2 * SIZE * (1 + pulls)}


@pytest.mark.parametrize(
    ("parts", "progress"),
    [
        ([(0, SIZE, SIZE)], "finished"),
        ([(0, SIZE, 30)], "aborted"),
        ([(0, SIZE, 30), (30, SIZE, 10)], "aborted"),
        ([(0, SIZE, 30), (30, SIZE, SIZE - 30)], "finished"),  # resumed
        ([(0, SIZE, 30), (0, SIZE, SIZE)], "finished"),  # started again
        ([(50, SIZE, SIZE - 50), (0, SIZE, 50)], "finished"),  # parallel ranges, of which the first is open-ended
        ([(10, 20, 10)], "finished"),  # a lazy client wants no more
    ],
)
def test_a_pull_is_aborted_only_if_an_interrupted_download_stays_incomplete(parts, progress):
    node = History(RegistryState.UP)
    node.start("v1", "layer")
    for start, stop, sent in parts:
        node.blob_part("layer", range(start, stop), sent)
    assert [each["progress"] for each in node.pulls()] == [progress]
