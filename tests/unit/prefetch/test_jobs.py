"""The queue of prefetch jobs."""

import pytest

from mirror.core.oci import InvalidReferenceError, image_name
from mirror.prefetch.jobs import (
    CONFIGURED_MAX,
    ENDED_MAX,
    JOBS_MAX,
    RETRIES_S,
    JobQueue,
    JobRequest,
    JobState,
    Source,
)


@pytest.fixture
def wishes(clock):
    return JobQueue(clock)


def test_an_image_name_is_expanded_to_its_full_form():
    assert image_name("nginx") == "docker.io/library/nginx:latest"
    digest = "sha256:" + "a" * 64
    assert image_name(f"quay.io/team/app:1@{digest}") == f"quay.io/team/app@{digest}"
    with pytest.raises(InvalidReferenceError):
        image_name("a b")


def test_jobs_run_in_the_order_of_their_sources_priority(wishes, clock):
    for source in (Source.COPIES, Source.CONFIGURED, Source.JOIN, Source.COMMAND):
        clock.now += 1
        wishes.add(JobRequest(source.value, source))
    served = []
    while status := wishes.next():
        served.append(status.image)
        wishes.pulls(status.image)
    assert served == ["command", "join", "configured", "copies"]


def test_requests_for_one_image_share_one_job(wishes):
    woken = []
    wishes.woken = lambda: woken.append(1)
    assert wishes.add(JobRequest("a", Source.JOIN))
    wishes.pulls("a")
    assert wishes.add(JobRequest("a", Source.COMMAND))
    assert wishes.next() is None
    assert [(each.state, each.sources) for each in wishes.all()] == [(JobState.PULLING, {Source.JOIN, Source.COMMAND})]
    assert len(woken) == 2


def test_a_refused_image_is_tried_again_after_longer_and_longer_pauses(wishes, clock):
    wishes.add(JobRequest("a", Source.CONFIGURED))
    for pause in (*RETRIES_S, RETRIES_S[-1]):
        assert wishes.next().image == "a"
        wishes.fails("a", "no such tag")
        wishes.add(JobRequest("a", Source.CONFIGURED))  # as each check of the settings does
        assert wishes.get("a").reason == "no such tag"
        assert wishes.next_in_s() == pause
        clock.now += pause - 1
        assert wishes.next() is None
        clock.now += 1


def test_a_failed_command_is_not_retried_but_can_be_repeated_at_once(wishes):
    wishes.add(JobRequest("a", Source.COMMAND))
    wishes.fails("a", "no such tag")
    assert wishes.next_in_s() is None
    assert wishes.get("a").ended
    wishes.add(JobRequest("a", Source.COMMAND))
    assert wishes.next().image == "a"


def test_credentials_are_used_only_for_commands_and_the_configuration(wishes):
    for source in Source:
        wishes.add(JobRequest(source.value, source))
    assert [each.image for each in wishes.all() if each.with_credentials] == ["command", "restore", "configured"]
    wishes.ends("command")
    wishes.add(JobRequest("command", Source.JOIN))
    assert not wishes.get("command").with_credentials, "the command's permission ended with it"


def test_a_full_queue_refuses_jobs_until_one_ends(wishes):
    assert all(wishes.add(JobRequest(f"i{number}", Source.JOIN)) for number in range(JOBS_MAX))
    assert not wishes.add(JobRequest("more", Source.COMMAND))
    assert wishes.add(JobRequest("i3", Source.JOIN)), "it is in the queue already"
    wishes.ends("i0", seconds=2.0)
    assert wishes.add(JobRequest("more", Source.COMMAND))
    assert all(wishes.add(JobRequest(f"c{number}", Source.CONFIGURED)) for number in range(CONFIGURED_MAX))
    assert not wishes.add(JobRequest("one more", Source.CONFIGURED))
    wishes.ends("c0")
    assert wishes.add(JobRequest("c0", Source.CONFIGURED)), "a full list is checked again too"


def test_finished_jobs_are_forgotten_beyond_a_limit_unless_they_are_configured(wishes, clock):
    wishes.add(JobRequest("configured", Source.CONFIGURED))
    wishes.ends("configured")
    for number in range(2 * ENDED_MAX):
        clock.now += 1
        wishes.add(JobRequest(f"i{number}", Source.COMMAND))
        wishes.ends(f"i{number}")
    assert [each.image for each in wishes.all()] == [
        "configured",
        *(f"i{number}" for number in range(ENDED_MAX, 2 * ENDED_MAX)),
    ]


def test_a_job_is_removed_when_all_its_sources_withdraw(wishes):
    wishes.add(JobRequest("a", Source.CONFIGURED))
    wishes.add(JobRequest("a", Source.COPIES))
    wishes.withdraw(JobRequest("a", Source.CONFIGURED))
    assert wishes.next().sources == {Source.COPIES}
    wishes.withdraw(JobRequest("a", Source.COPIES))
    assert wishes.next() is None
    assert not wishes.all()


def test_a_source_is_settled_when_all_its_jobs_have_succeeded_or_failed(wishes):
    wishes.add(JobRequest("a", Source.JOIN))
    wishes.add(JobRequest("b", Source.JOIN))
    wishes.add(JobRequest("c", Source.COPIES))
    wishes.ends("a")
    assert not wishes.is_settled(Source.JOIN)
    wishes.fails("b", "the registry refuses it")
    assert wishes.is_settled(Source.JOIN)
