"""Which tags image records stand for, and which events their changes cause."""

import asyncio
from contextlib import aclosing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from mirror.core.oci import DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST, Digest, Repository, Tag
from mirror.stores import TagRemoved, TagSet
from mirror.stores.containerd.api.images_pb2 import GetImageResponse, Image, ListImagesResponse
from mirror.stores.containerd.client import Containerd
from mirror.stores.containerd.names import ImageNames, tag_records
from mirror.stores.tags import TagRecord, changes
from tests.waiting import until

OLD, NEW = Digest.of(b"old"), Digest.of(b"new")
NGINX = Repository("docker.io", "library/nginx")


def record(name: str, digest: Digest | str = OLD, at: int = 1) -> Image:
    """An image record as containerd lists it."""
    return Image(name=name, target={"digest": str(digest)}, updated_at={"seconds": at})


@pytest.mark.parametrize(
    ("name", "repository", "tag"),
    [
        ("docker.io/library/nginx:1.27", NGINX, "1.27"),
        ("10.77.0.1:5000/lib/app:v1", Repository("10.77.0.1:5000", "lib/app"), "v1"),
        ("[fd00::1]:5000/app:latest", Repository("[fd00::1]:5000", "app"), "latest"),
    ],
)
def test_a_record_with_a_tag_is_a_name(name: str, repository: Repository, tag: str) -> None:
    assert tag_records([record(name, at=7)]) == {(repository, Tag(tag)): TagRecord(OLD, 7)}


@pytest.mark.parametrize(
    "name",
    [
        f"sha256:{'0' * 64}",
        f"docker.io/library/nginx@sha256:{'0' * 64}",
        f"docker.io/library/nginx:1.27@sha256:{'0' * 64}",
        "10.77.0.1:5000/lib/app",
        "import-2026-11-24",
        "docker.io/../nginx:1",
        "",
    ],
)
def test_a_record_without_a_registry_and_a_tag_is_ignored(name: str) -> None:
    assert tag_records([record(name)]) == {}


@pytest.mark.parametrize("digest", ["", "sha256:short", "md5:00000000000000000000000000000000"])
def test_a_record_with_an_invalid_digest_is_ignored(digest: str) -> None:
    assert tag_records([record("docker.io/library/nginx:1.27", digest)]) == {}


@pytest.mark.parametrize(
    ("media_type", "is_image"),
    [
        *((each, False) for each in ("text/html", "application/json", "application/xml", "application/octet-stream")),
        *((each, True) for each in (OCI_INDEX, OCI_MANIFEST, DOCKER_LIST, DOCKER_MANIFEST)),
        ("application/vnd.oci.artifact.manifest.v1+json", True),
        ("application/vnd.docker.distribution.manifest.v1+prettyjws", True),
    ],
)
async def test_only_a_record_of_a_manifest_or_an_index_is_an_image(media_type: str, is_image: bool) -> None:
    image = Image(name="docker.io/library/nginx:1", target={"digest": str(OLD), "media_type": media_type})
    containerd = Containerd(Mock())
    containerd._images = AsyncMock(return_value=ListImagesResponse(images=[image]))
    containerd._image = AsyncMock(return_value=GetImageResponse(image=image))
    assert await containerd.images("k8s.io") == [image] * is_image
    assert await containerd.image("k8s.io", image.name) == (image if is_image else None)


def test_of_two_namespaces_that_disagree_the_last_one_written_wins() -> None:
    older, newer = record("docker.io/library/nginx:1", OLD, 1), record("docker.io/library/nginx:1", NEW, 2)
    assert tag_records([older, newer]) == tag_records([newer, older]) == {(NGINX, Tag("1")): TagRecord(NEW, 2)}


def test_a_tag_is_reported_when_it_is_created_moved_and_deleted() -> None:
    name = (NGINX, Tag("1"))
    assert changes({}, {name: TagRecord(OLD, 1)}) == [TagSet(*name, OLD, 1)]
    assert changes({name: TagRecord(OLD, 1)}, {name: TagRecord(NEW, 2)}) == [TagSet(*name, NEW, 2)]
    assert changes({name: TagRecord(NEW, 2)}, {}) == [TagRemoved(*name)]


def test_a_tag_that_was_pulled_again_is_reported_with_its_new_time() -> None:
    name = (NGINX, Tag("1"))
    assert changes({name: TagRecord(OLD, 1)}, {name: TagRecord(OLD, 2)}) == [TagSet(*name, OLD, 2)]
    assert changes({name: TagRecord(OLD, 1)}, {name: TagRecord(OLD, 1)}) == []


def test_a_tag_that_one_of_two_namespaces_loses_is_still_there() -> None:
    both = tag_records([record("docker.io/library/nginx:1"), record("docker.io/library/nginx:1")])
    one = tag_records([record("docker.io/library/nginx:1")])
    assert changes(both, one) == []


@pytest.mark.parametrize("iterations", range(6))
async def test_a_cancellation_that_arrives_with_an_event_is_not_lost(iterations: int) -> None:
    happened, listed = asyncio.Event(), asyncio.Event()

    async def events(*_):
        await happened.wait()
        yield Mock(**{"event.value.name": "registry.test/lib/app:v1"})
        await asyncio.Event().wait()

    async def follow():
        containerd = Mock(events=events, images=AsyncMock(return_value=[]), image=AsyncMock(return_value=None))
        async with aclosing(names._follow(containerd)) as batches:
            async for _ in batches:
                listed.set()

    names = ImageNames(Path("unused"), ("k8s.io",), 3600, Mock(), Mock())
    following = asyncio.create_task(follow())
    await listed.wait()
    happened.set()
    for _ in range(iterations):
        await asyncio.sleep(0)
    following.cancel()
    await until(following.done, 10)
    assert following.cancelled()
