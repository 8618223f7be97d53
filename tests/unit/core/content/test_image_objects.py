"""The walk from an index to the image for this machine."""

import json

import pytest

from mirror.core.content.image_objects import NESTING_MAX, walk_to_image
from mirror.core.content.platforms import HERE
from mirror.core.oci import Digest

IMAGE, FOREIGN = (json.dumps({"config": {"digest": str(Digest.of(each))}}).encode() for each in (b"one", b"other"))


def index(*entries: tuple[bytes, str]) -> bytes:
    listed = [
        {"digest": str(Digest.of(data)), "platform": {"os": "linux", "architecture": name.removeprefix("linux/")}}
        for data, name in entries
    ]
    return json.dumps({"manifests": listed}).encode()


async def walk(*manifests: bytes) -> list[bytes]:
    """Walk from the first of these manifests. Reading any other manifest fails."""

    async def read(digest):
        return {Digest.of(each): each for each in manifests}[digest]

    return [step.data for step in await walk_to_image(read, Digest.of(manifests[0]))]


async def test_the_walk_reads_only_the_manifests_that_lead_to_this_machines_image():
    both = index((FOREIGN, "linux/mips"), (IMAGE, HERE))
    outer = index((both, ""))
    assert await walk(IMAGE) == [IMAGE]
    assert await walk(outer, both, IMAGE) == [outer, both, IMAGE]
    assert await walk(index((FOREIGN, "linux/mips"))) == []


async def test_the_walk_refuses_indexes_that_are_nested_too_deeply():
    manifests = [IMAGE]
    for _ in range(NESTING_MAX + 1):
        manifests.insert(0, index((manifests[0], HERE)))
    assert await walk(*manifests[1:]) == manifests[1:]
    with pytest.raises(ValueError, match="nested too deeply"):
        await walk(*manifests)
