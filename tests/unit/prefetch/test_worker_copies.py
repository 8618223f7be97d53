"""Which jobs only pin an image's blobs, and with which logins."""

import json
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from mirror.core.disk import DiskGuard, NoSpaceError
from mirror.core.oci import Digest
from mirror.p2p.cluster.copy_obstacles import Obstacle
from mirror.prefetch.cover.pinned_copies import PinningCopier
from mirror.prefetch.jobs import CopyLogins, JobRequest, JobState, Source
from mirror.prefetch.own_client import Manifest
from mirror.prefetch.pullers import PullFailedError, obstacle_of
from mirror.stores.spare_copies import Need
from tests.unit.prefetch.small_image import MANIFEST
from tests.unit.prefetch.worker_scene import PINNED, Images, Scene
from tests.waiting import until

AUTH_FILE = Path("/auth.json")


class Copier(Images):
    is_on, is_writing = True, False


class Logins:
    @asynccontextmanager
    async def open(self, repository, file, setting, _lent):
        yield [file]


class CopyScene(Scene):
    logins = Logins()

    def __init__(self, tmp_path):
        super().__init__(tmp_path)
        self.copier = Copier(tmp_path)
        self.limits.prefetch_auth_file = AUTH_FILE

    async def open_copier(self):
        return self.copier

    async def run(self, source, **fields):
        async with self.working():
            self.wishes.add(JobRequest(PINNED, source, **fields))
            return (await self.ended(PINNED)).state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("logins", "is_present", "is_open", "login"),
    [
        (CopyLogins.NONE, False, False, None),
        (CopyLogins.NONE, True, False, [AUTH_FILE]),
        (CopyLogins.NODE, False, False, [AUTH_FILE]),
        (CopyLogins.NONE, True, True, [None]),
        (CopyLogins.NODE, False, True, [None]),
        (CopyLogins.OPERATOR, False, True, [AUTH_FILE]),
    ],
)
async def test_a_copy_is_only_pinned_and_gets_the_auth_file_unless_a_tenant_could_open_an_image_with_it(
    tmp_path, logins, is_present, is_open, login
):
    scene = CopyScene(tmp_path)
    scene.is_open = is_open
    scene.images.there = {PINNED} if is_present else set()
    assert await scene.run(Source.COPIES, copy_logins=logins, need=Need.LISTED) is JobState.DONE
    assert (scene.copier.begun, scene.copier.need) == ([(PINNED, login)], Need.LISTED)
    assert scene.images.begun == scene.staged.begun == []


@pytest.mark.slow
@pytest.mark.parametrize("error", [NoSpaceError("full"), PullFailedError("refused")])
@pytest.mark.parametrize(("source", "state"), [(Source.RESTORE, JobState.DONE), (Source.COPIES, JobState.FAILED)])
async def test_only_a_restore_pulls_an_image_that_cannot_be_pinned(tmp_path, error, source, state):
    scene = CopyScene(tmp_path)
    scene.copier.failing = [error]
    assert await scene.run(source) is state
    assert bool(scene.images.there) == (state is JobState.DONE)


@pytest.mark.slow
async def test_a_restore_pulls_its_image_on_a_node_without_pins(tmp_path):
    scene = CopyScene(tmp_path)
    scene.copier.is_on = False
    await scene.run(Source.RESTORE)
    assert (scene.images.there, scene.copier.begun) == ({PINNED}, [])


@pytest.mark.slow
@pytest.mark.parametrize("error", [None, NoSpaceError("full")], ids=["no pins", "pinning fails"])
@pytest.mark.parametrize("harmless", [None, "no kubelet", "other login", "open", "present", "public"])
async def test_a_restore_never_preloads_an_image_that_needs_a_pull_secret(tmp_path, error, harmless):
    scene = CopyScene(tmp_path)
    scene.copier.is_on = bool(error)
    scene.copier.failing = [error] if error else []
    scene.guard = DiskGuard(kubelet=harmless != "no kubelet")
    host = "other.test" if harmless == "other login" else PINNED.partition("/")[0]
    scene.limits.prefetch_auth_file = tmp_path / "auth.json"
    scene.limits.prefetch_auth_file.write_text(json.dumps({"auths": {host: {"username": "a", "password": "b"}}}))
    scene.is_open = harmless == "open"
    scene.images.there = {PINNED} if harmless == "present" else set()
    scene.private = harmless != "public"
    state = await scene.run(Source.RESTORE)
    assert (state is JobState.FAILED, scene.images.there) == ((False, {PINNED}) if harmless else (True, set()))
    assert harmless or str(error or "Set prefetch_copies") in scene.wishes.get(PINNED).reason


async def test_a_command_that_joins_a_running_copy_gets_its_image(tmp_path):
    scene = CopyScene(tmp_path)
    scene.copier.gate.clear()
    async with scene.working():
        scene.wishes.add(JobRequest(PINNED, Source.COPIES))
        await until(lambda: scene.copier.begun)
        scene.wishes.add(JobRequest(PINNED, Source.COMMAND))
        scene.copier.gate.set()
        await scene.ended(PINNED)
    assert scene.images.there == {PINNED}


@pytest.mark.parametrize("obstacle", [Obstacle.PIN_LIMIT, Obstacle.NO_SPACE])
async def test_a_copier_tells_the_limit_for_pins_from_a_full_disk(obstacle):
    store = Mock(pins=Mock(pin_copy=AsyncMock(side_effect=NoSpaceError("any text"))))
    store.exceeds_pin_limit.return_value = obstacle is Obstacle.PIN_LIMIT
    manifest = Manifest("manifest", Digest.of(MANIFEST), MANIFEST)
    with pytest.raises(NoSpaceError) as raised:
        await PinningCopier(None, None, None, "", store, manifests=None)._pin([manifest], 0)
    assert obstacle_of(raised.value) is obstacle
