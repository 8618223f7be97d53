"""How the worker runs prefetch jobs. The puller is a fake, so that it can hang and fail on demand."""

import asyncio
import json
import logging

import pytest

from mirror.core.content.source import Request
from mirror.core.disk_levels import STAGED_MARGIN_PERCENT
from mirror.core.errors import UnavailableError
from mirror.core.oci import Kind, parse_image_name
from mirror.prefetch import worker as worker_module
from mirror.prefetch.arrivals import Arrived
from mirror.prefetch.jobs import JobRequest, JobState, Source
from mirror.prefetch.pullers import PullFailedError
from tests.unit.prefetch.runtime_requests import answer
from tests.unit.prefetch.worker_scene import DIGEST, IMAGE, PINNED, Scene
from tests.waiting import until


@pytest.fixture
def scene(tmp_path, monkeypatch):
    monkeypatch.setattr(worker_module, "PROGRESS_POLL_S", 0.02)
    monkeypatch.setattr(worker_module, "AGAIN_S", 0.02)
    return Scene(tmp_path)


async def test_a_missing_image_is_pulled_and_a_present_one_is_not(scene):
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        assert (await scene.ended()).state is JobState.DONE
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        assert (await scene.ended()).state is JobState.PRESENT
        await until(lambda: scene.images.dropped)
    assert len(scene.images.begun) == 1
    assert scene.counted.results == ["pulled", "present"]


@pytest.mark.slow
async def test_a_pull_yields_to_a_pod_and_resumes_after_the_quiet_period(scene):
    scene.images.gate.clear()
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.CONFIGURED))
        await until(lambda: scene.images.begun)
        layer = answer(*parse_image_name("registry.test/other:v1"))
        scene.pods.answered(layer)
        await until(lambda: scene.images.cancelled)
        scene.images.gate.set()
        await asyncio.sleep(0.4)
        assert scene.wishes.get(IMAGE).state is JobState.WAITING, "the pod's pull goes on"
        assert "pod" in scene.wishes.get(IMAGE).reason
        scene.pods.ended(layer)
        assert (await scene.ended()).state is JobState.DONE
    assert scene.counted.pauses == 1
    assert set(scene.ended_unread) == {"registry.test"}, "the agent stops as well"


async def test_a_full_disk_fails_the_job_before_the_pull_starts(scene):
    scene.limits.prefetch_disk_percent_max = 0
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.CONFIGURED))
        status = await scene.ended()
    assert status.state is JobState.FAILED
    assert "prefetch_disk_percent_max is 0" in status.reason
    assert not scene.images.begun
    assert scene.counted.results == ["disk"]


async def test_an_image_that_would_fill_the_disk_is_given_up_when_its_size_is_known(scene):
    scene.images.gate.clear()
    scene.arrived = Arrived(0, 10**18)
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.CONFIGURED))
        status = await scene.ended()
    assert "would be" in status.reason
    assert scene.images.cancelled == 1


async def test_a_refused_image_fails_with_the_reason_and_the_next_job_runs(scene):
    scene.images.failing = [PullFailedError("the registry refuses it")]
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.CONFIGURED))
        scene.wishes.add(JobRequest("registry.test/b:1", Source.CONFIGURED))
        assert (await scene.ended("registry.test/b:1")).state is JobState.DONE
        assert scene.wishes.get(IMAGE).reason == "the registry refuses it"


async def test_an_unavailable_runtime_is_retried_a_limited_number_of_times(scene):
    scene.images.failing = [UnavailableError("it is away")] * 3
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        assert (await scene.ended()).state is JobState.DONE
        scene.images.there.clear()
        scene.images.failing = [UnavailableError("it is away")] * 100
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        assert (await scene.ended()).reason == "it is away"


async def test_an_unexpected_exception_fails_one_job_and_not_the_agent(scene, caplog):
    scene.images.failing = [KeyError("oddity")]
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.CONFIGURED))
        scene.wishes.add(JobRequest("registry.test/b:1", Source.CONFIGURED))
        assert (await scene.ended("registry.test/b:1")).state is JobState.DONE
    assert "KeyError" in scene.wishes.get(IMAGE).reason
    assert "oddity" in caplog.text


async def test_nothing_is_pulled_while_mirroring_is_off(scene):
    scene.mirroring = False
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        await until(lambda: scene.wishes.get(IMAGE).reason)
        assert not scene.images.begun
        scene.mirroring = True
        assert (await scene.ended()).state is JobState.DONE


async def test_a_deleted_image_is_fetched_again_only_for_a_command(scene):
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.CONFIGURED))
        await scene.ended()
        scene.images.there.clear()
        scene.wishes.add(JobRequest(IMAGE, Source.CONFIGURED))
        status = await scene.ended()
        assert "deleted" in status.reason
        assert scene.wishes.next_in_s() > worker_module.DELETED_S - 60
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        assert (await scene.ended()).state is JobState.DONE


@pytest.mark.parametrize("source", [Source.JOIN, Source.COPIES])
async def test_automatic_jobs_pull_only_public_images(scene, source):
    scene.private = True
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, source))
        assert "not public" in (await scene.ended()).reason
    assert not scene.images.begun


async def test_credentials_are_read_for_each_pull(scene, tmp_path, caplog):
    scene.limits.prefetch_auth_file = tmp_path / "config.json"
    async with scene.working():
        for password in ("first", "second"):
            login = {"username": "ann", "password": password}
            scene.limits.prefetch_auth_file.write_text(json.dumps({"auths": {"registry.test": login}}))
            scene.images.there.clear()
            with caplog.at_level(logging.DEBUG):
                scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
                await scene.ended()
    assert [login.password for _, login in scene.images.begun] == ["first", "second"]
    assert "first" not in caplog.text


@pytest.mark.parametrize("iterations", range(6))
async def test_a_cancellation_that_arrives_with_a_job_stops_the_worker(scene, iterations):
    async with scene.working() as worker:
        await asyncio.sleep(0)
        scene.wishes.add(JobRequest(PINNED, Source.COPIES))
        for _ in range(iterations):
            await asyncio.sleep(0)
        worker.cancel()
        await until(worker.done, 10)
        assert worker.cancelled()


async def test_stopping_the_worker_cancels_the_pull(scene):
    scene.images.gate.clear()
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        await until(lambda: scene.images.begun)
    assert scene.images.cancelled == 1


@pytest.mark.parametrize(
    ("wish", "private", "staged"),
    [
        (JobRequest(PINNED, Source.ROLLOUT), False, True),
        (JobRequest(PINNED, Source.COPIES), True, True),
        (JobRequest(IMAGE, Source.JOIN, DIGEST), True, True),
        (JobRequest(IMAGE, Source.JOIN, DIGEST), False, False),
    ],
)
async def test_predicted_and_private_images_are_staged_without_credentials(scene, tmp_path, wish, private, staged):
    scene.private, scene.limits.prefetch_auth_file = private, tmp_path / "config.json"
    scene.limits.prefetch_auth_file.write_text('{"auths": {"registry.test": {"username": "a", "password": "b"}}}')
    async with scene.working():
        scene.wishes.add(wish)
        assert (await scene.ended(wish.image)).state is JobState.DONE
    assert (scene.staged.begun, scene.images.begun) == (([(PINNED, None)], []) if staged else ([], [(IMAGE, None)]))


@pytest.mark.parametrize("files", [["registry_auth_file"], ["prefetch_auth_file", "registry_auth_file"]])
async def test_prefetching_uses_the_agents_login_unless_it_has_a_file_of_its_own(scene, tmp_path, files):
    for name in files:
        setattr(scene.limits, name, tmp_path / name)
        (tmp_path / name).write_text(json.dumps({"auths": {"registry.test": {"username": name, "password": "b"}}}))
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        await scene.ended(IMAGE)
    assert [login.username for _, login in scene.images.begun] == files[:1]


async def test_nothing_of_a_protected_registry_is_staged(scene):
    scene.protected = True
    async with scene.working():
        scene.wishes.add(JobRequest(PINNED, Source.ROLLOUT))
        assert "protected" in (await scene.ended(PINNED)).reason
    assert not scene.staged.begun


async def test_an_unresponsive_registry_is_waited_for_once_and_its_images_are_staged(scene, monkeypatch):
    monkeypatch.setattr(worker_module, "PUBLIC_S_MAX", 0.02)
    scene.registry_away = True
    async with scene.working():
        for number in range(5):
            scene.wishes.add(JobRequest(f"registry.test/app{number}:v1", Source.JOIN, DIGEST))
        await until(lambda: scene.wishes.is_settled(Source.JOIN))
    assert (len(scene.staged.there), scene.asked) == (5, 1)


async def test_staged_images_are_released_when_the_disk_fills(scene, monkeypatch):
    monkeypatch.setattr(worker_module, "EXPIRE_S", 0.01)
    async with scene.working():
        scene.wishes.add(JobRequest(PINNED, Source.ROLLOUT))
        await scene.ended(PINNED)
        await asyncio.sleep(0.05)
        assert scene.staged.there
        scene.limits.prefetch_disk_percent_max = -STAGED_MARGIN_PERCENT
        await until(lambda: not scene.staged.there)


async def test_staging_ends_when_a_pod_pulls_the_same_image_by_its_tag(scene):
    scene.staged.gate.clear()
    scene.named.side_effect = lambda *_: scene.wishes.withdraw(JobRequest(PINNED, Source.ROLLOUT))
    async with scene.working():
        scene.wishes.add(JobRequest(PINNED, Source.ROLLOUT))
        await until(lambda: scene.staged.begun)
        repository, tag = parse_image_name(IMAGE)
        scene.pods.resolved(Request(repository, Kind.MANIFEST, tag, user_agent="crane/v0.20"), DIGEST)
        assert not scene.pods.came.is_set(), "that is no runtime"
        scene.pods.resolved(Request(repository, Kind.MANIFEST, tag, user_agent="containerd/v2.1.9"), DIGEST)
        await until(lambda: not scene.wishes.all())
    assert scene.staged.cancelled == 1


@pytest.mark.slow
@pytest.mark.parametrize(("arrived", "crawls"), [(None, True), (Arrived(1, 1000), True), (Arrived(1000, 1000), False)])
async def test_a_very_slow_download_lets_other_jobs_go_first(scene, monkeypatch, arrived, crawls):
    monkeypatch.setattr(worker_module, "TURN_S", 0.05)
    scene.images.gate.clear()
    scene.arrived = arrived
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        await asyncio.sleep(0.15)
        assert not scene.images.cancelled, "nothing waits"
        scene.wishes.add(JobRequest(PINNED, Source.ROLLOUT))
        await (scene.ended(PINNED) if crawls else asyncio.sleep(0.15))
        assert bool(scene.staged.there) == crawls
        scene.images.gate.set()
        assert (await scene.ended()).state is JobState.DONE


async def test_an_image_that_no_source_has_now_does_not_hold_up_the_next(scene, monkeypatch):
    monkeypatch.setattr(worker_module, "AGAIN_S", 60.0)
    scene.images.failing = [UnavailableError("no source gives it now")]
    async with scene.working():
        scene.wishes.add(JobRequest(IMAGE, Source.COMMAND))
        scene.wishes.add(JobRequest("registry.test/b:1", Source.CONFIGURED))
        assert (await scene.ended("registry.test/b:1")).state is JobState.DONE
        assert scene.wishes.get(IMAGE).state is JobState.WAITING


@pytest.mark.parametrize(("source", "pulls"), [(Source.COMMAND, 1), (Source.CONFIGURED, 0)])
async def test_a_command_pulls_a_pushed_tag_again_because_a_new_build_may_have_moved_it(scene, source, pulls):
    image = "skvaller.internal/app:dev"
    scene.images.there.add(image)
    async with scene.working():
        scene.wishes.add(JobRequest(image, source))
        await scene.ended(image)
    assert len(scene.images.begun) == pulls
