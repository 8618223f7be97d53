"""Only a changed login ends a pause, and only that of the images which use it."""

import asyncio
import json

import pytest

from mirror.config.settings.settings import Settings
from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.prefetch import login_files
from mirror.prefetch.jobs import JobQueue, JobRequest, Source
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.simulated_time import run

IMAGE = "r.test/team/app:1"
CACHED = Registries({"r.test": (Endpoint("https://cache.test"), Endpoint("https://r.test"))})


def auths(passwords, **layout):
    entries = {key: {"username": "user", "password": each} for key, each in passwords.items()}
    return json.dumps({"auths": entries}, **layout)


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Write the contents in turn after a job has failed. Return the watcher and the queue."""
    monkeypatch.setattr(login_files, "in_thread_or_here", asyncio.to_thread)

    async def scene(*contents, setting="registry_auth_file", obstacle=Obstacle.REFUSED, source=Source.CONFIGURED):
        file, queue = tmp_path / "config.json", JobQueue(lambda: 0.0)
        files = login_files.LoginFiles(lambda: Settings(**{setting: file}), CACHED, lambda _: False)
        queue.add(JobRequest(IMAGE, source))
        queue.fails(IMAGE, "refused", obstacle=obstacle)
        watching = asyncio.create_task(files.watch(queue.retry))
        for number, text in enumerate(contents):  # as a kubelet does it
            file.unlink(missing_ok=True)
            file.symlink_to(tmp_path / str(number))
            if text is not None:
                file.write_text(text)
            await asyncio.sleep(20)
        assert watching.cancel()
        return files, queue

    return lambda *contents, **options: run(scene(*contents, **options))


@pytest.mark.parametrize(
    ("setting", "host"),
    [("registry_auth_file", "r.test"), ("prefetch_auth_file", "r.test/team"), ("cache_auth_file", "cache.test")],
)
def test_a_changed_password_in_any_file_ends_the_pause(play, setting, host):
    assert play(auths({host: "old"}), auths({host: "new"}), setting=setting)[1].next().image == IMAGE


@pytest.mark.parametrize(
    ("contents", "is_retried"),
    [
        ([None, auths({"r.test": "a"})], True),
        ([auths({"r.test/other": "a"}), auths({"r.test": "a"})], True),
        ([auths({"r.test/team": "wrong", "r.test": "a"}), auths({"r.test": "a"})], True),
        ([auths({"cache.test": "a"}), auths({"cache.test": "a", "tokens.test": "a"})], True),
        ([auths({"r.test": "a"})] * 2, False),
        ([auths({"r.test": "a"}), None, "", "{", auths({"r.test": "a"}, indent=2)], False),
        ([auths({"r.test": "a", "cloud.test": "b"}), auths({"r.test": "a", "cloud.test": "c"})], False),
        ([auths({"r.test": "a"}), auths({})], False),
    ],
)
def test_a_pause_ends_only_if_its_own_image_gets_another_login(play, contents, is_retried):
    assert bool(play(*contents)[1].next()) == is_retried


@pytest.mark.parametrize("obstacle", Obstacle)
def test_a_changed_login_ends_no_pause_that_it_cannot_have_caused(play, obstacle):
    _, queue = play(None, auths({"r.test": "a"}), obstacle=obstacle)
    assert bool(queue.next()) == (obstacle in {Obstacle.REFUSED, Obstacle.DELETED})


def test_a_failed_command_is_not_repeated_and_passes_no_pause_on(play):
    _, queue = play(None, auths({"r.test": "a"}), source=Source.RESTORE)
    assert not queue.next()
    queue.add(JobRequest(IMAGE, Source.COPIES))
    assert queue.next().sources == {Source.COPIES}


@pytest.mark.parametrize(
    ("setting", "key", "is_blamed"),
    [
        ("registry_auth_file", "r.test/team", True),
        ("registry_auth_file", "r.test/other", False),
        ("prefetch_auth_file", "r.test", False),
        ("cache_auth_file", "r.test", False),
    ],
)
def test_a_refusal_is_blamed_only_on_a_login_that_the_agent_has_added(play, setting, key, is_blamed):
    files, _ = play(auths({key: "a"}), setting=setting)
    assert (setting in files.explain(IMAGE, "the registry refuses it without credentials")) == is_blamed
