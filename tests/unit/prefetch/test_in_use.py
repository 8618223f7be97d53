"""Finding the images that containers use, and whether an image was on the node before its pod."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import Use
from mirror.prefetch.in_use import LIST_INTERVAL_S_MIN, SETTLE_S, ImagesInUse, images_were_present, uses
from mirror.stores.containerd.api.images_pb2 import Image
from mirror.stores.containerd.cri import Container
from tests.support.simulated_time import run

ROOT = Digest.of(b"root")
IMAGE_ID = str(Digest.of(b"config"))
TAGGED, PINNED = "registry.test/lib/app:v1", f"registry.test/lib/app@{ROOT}"


def records(*names: str, at: int = 5) -> list[Image]:
    return [Image(name=name, target={"digest": str(ROOT)}, created_at={"seconds": at}) for name in names]


def container(*names: str, image_id: str = IMAGE_ID, restarts: int = 0) -> Container:
    return Container("c", image_id, names, "pod", restarts)


def test_an_image_is_reported_under_the_name_in_the_pod_spec() -> None:
    known = records(TAGGED, "registry.test/lib/app:other", PINNED, IMAGE_ID)
    assert uses([container(TAGGED, IMAGE_ID)], known) == {Use(TAGGED, ROOT)}
    assert uses([container("", PINNED)], known) == {Use(PINNED, ROOT)}
    assert uses([container("nginx", IMAGE_ID)], known) == {Use("docker.io/library/nginx:latest", ROOT)}


def test_the_digest_in_a_pod_spec_applies_when_two_roots_share_an_image_id() -> None:
    other = Digest.of(b"another index")
    [use] = uses([container(f"{TAGGED}@{other}", IMAGE_ID)], records(PINNED, IMAGE_ID))
    assert Use.parse(use.key) == Use(f"registry.test/lib/app@{other}", other)


def test_without_a_name_from_the_pod_all_tags_are_reported_or_else_the_digest() -> None:
    silent = container("", IMAGE_ID)
    both = {Use(TAGGED, ROOT), Use("registry.test/lib/app:other", ROOT)}
    assert uses([silent], records(TAGGED, "registry.test/lib/app:other", PINNED, IMAGE_ID)) == both
    assert uses([silent], records(PINNED, IMAGE_ID)) == {Use(PINNED, ROOT)}


def test_a_container_without_a_valid_image_record_is_ignored() -> None:
    assert uses([container(TAGGED)], records(TAGGED)) == frozenset()
    assert uses([container(TAGGED)], [Image(name=IMAGE_ID, target={"digest": "none"})]) == frozenset()


def test_an_image_was_already_there_if_it_is_older_than_the_pod() -> None:
    known = records(IMAGE_ID, at=5)
    assert images_were_present([container()], {"pod": 6 * 10**9}, known) == [True]
    assert images_were_present([container()], {"pod": 4 * 10**9}, known) == [False]
    assert images_were_present([container(restarts=1)], {"pod": 4 * 10**9}, known) == [], (
        "a restart does not wait for the image"
    )
    assert images_were_present([container()], {}, known) == []


@pytest.mark.parametrize(
    "announced_s", [LIST_INTERVAL_S_MIN - 0.1, LIST_INTERVAL_S_MIN + 0.1, LIST_INTERVAL_S_MIN + SETTLE_S - 0.1]
)
def test_containers_are_listed_again_after_every_event_has_settled(announced_s: float) -> None:
    looks = []

    async def events(*_):
        yield "an earlier container"
        await asyncio.sleep(announced_s)
        yield "this container"
        await asyncio.sleep(2 * LIST_INTERVAL_S_MIN)

    async def look():
        looks.append(asyncio.get_running_loop().time())

    run(
        ImagesInUse(Path(), SimpleNamespace(used=print, finished=lambda _uses: None), print)._watch(
            SimpleNamespace(events=events), look
        )
    )
    assert looks[-1] >= announced_s + SETTLE_S


@pytest.mark.parametrize("iterations", range(6))
def test_a_cancellation_that_arrives_with_an_event_stops_the_watch(iterations: int) -> None:
    async def scene():
        happened = asyncio.Event()

        async def events(*_):
            await happened.wait()
            yield "a container"
            await asyncio.Event().wait()

        watch = ImagesInUse(Path(), SimpleNamespace(used=print, finished=lambda _uses: None), print)._watch(
            SimpleNamespace(events=events), lambda: asyncio.sleep(0)
        )
        watching = asyncio.create_task(watch)
        await asyncio.sleep(2 * LIST_INTERVAL_S_MIN)
        happened.set()
        for _ in range(iterations):
            await asyncio.sleep(0)
        watching.cancel()
        await asyncio.sleep(LIST_INTERVAL_S_MIN)
        return watching.cancelled()

    assert run(scene())


@pytest.mark.parametrize(("appears_s", "listed_s"), [(0.2, 2), (3, 5), (12, 20)])
def test_a_container_is_listed_soon_even_if_it_appears_long_after_its_event(appears_s, listed_s) -> None:
    looks = []

    async def events(*_):
        await asyncio.sleep(0.1)
        yield "a container"
        await asyncio.sleep(3600)

    async def look():
        looks.append(asyncio.get_running_loop().time())

    run(
        ImagesInUse(Path(), SimpleNamespace(used=print, finished=lambda _uses: None), print)._watch(
            SimpleNamespace(events=events), look
        )
    )
    assert any(appears_s <= at <= listed_s for at in looks)
    assert len(looks) < 20, "an idle node rarely lists its containers"
