"""An outage does not move a tag of Docker's classic image store backwards."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from mirror.config.runtimes.docker_engine import Docker
from mirror.config.runtimes.docker_tags import may_have_newer_image
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import OCI_INDEX, Descriptor, Digest
from tests.unit.pull.moving_tag import NEW, OLD, REPOSITORY
from tests.unit.pull.outages.world import LEFT, World, play

OLDER = Digest.of(b"older")


@pytest.mark.parametrize(
    ("in_docker", "in_store", "answer"),
    [
        ([f"{REPOSITORY}@{NEW}"], OLD, LEFT),
        ([f"{REPOSITORY}@{NEW}"], None, LEFT),
        ([f"{REPOSITORY}@{OLDER}"], OLDER, OLD),
        ([f"{REPOSITORY}@{OLDER}", f"{REPOSITORY}@{OLD}"], None, OLD),
        ([f"other.test/app@{NEW}"], OLD, OLD),
        (None, None, OLD),
        ("down", OLD, OLD),
        ("busy", OLD, LEFT),
    ],
)
def test_the_last_known_image_replaces_none_that_docker_pulled_itself(in_docker, in_store, answer, monkeypatch) -> None:
    async def repo_digests(_docker, image):
        assert image == f"{REPOSITORY}:v1"
        if in_docker == "down":
            raise UnavailableError("no answer")
        if in_docker == "busy":
            await asyncio.Event().wait()
        return in_docker

    class Store:
        async def resolve(self, _request):
            if in_store is None:
                raise NotFoundError("no such tag")
            return Descriptor(OCI_INDEX, in_store, 1)

    async def scene(world: World):
        world.tags._may_have_newer = partial(may_have_newer_image, Path("unused.sock"), Store())
        world.fails(503)
        return await world.pull()

    monkeypatch.setattr(Docker, "repo_digests", repo_digests)
    assert play(scene) == answer
