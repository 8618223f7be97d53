"""Which of the registry's answers end a grant, and which leave it."""

import asyncio

import pytest

from mirror.core.oci import Digest
from tests.support.teams import BLUE, RED, Teams, play

SECRET = b"built after the repository became private"


@pytest.mark.parametrize("style", ["tokens", "basic", "hides"])
@pytest.mark.parametrize("by_tag", [True, False])
def test_a_new_image_closes_a_repository_that_became_private(by_tag, style):
    async def scene(teams: Teams):
        old = teams.registry.push("red/app:1", b"old", readers=[None, RED])
        other = teams.registry.push("library/base:1", b"base", readers=[None])
        assert await teams.pull("a", old, None, by_tag=True)
        assert await teams.pull("b", other, None, by_tag=True)
        teams.registry.readers["red/app"] = {RED}
        new = teams.registry.push("red/app:2", SECRET)
        await asyncio.sleep(7200)
        assert await teams.pull("a", new, RED, by_tag=by_tag)
        await asyncio.sleep(7200)
        stranger = teams.client("b", None)
        got = [
            await stranger.get(other.repository, "manifests", new.digest, "HEAD"),
            await stranger.get(other.repository, "manifests", new.digest),
            await stranger.get(other.repository, "blobs", Digest.of(SECRET)),
            await stranger.get(new.repository, "blobs", Digest.of(SECRET)),
        ]
        assert [bool(each) for each in got] == [False] * 4

    play(scene, style)


@pytest.mark.parametrize("by_tag", [True, False])
def test_a_password_that_is_refused_with_404_loses_its_cover(by_tag):
    async def scene(teams: Teams):
        teams.registry.push("blue/app:1", b"blue", readers=[RED])
        image = teams.registry.push("red/app:1", b"red", readers=[RED])
        assert await teams.pull("a", image, RED, by_tag=True)
        teams.registry.readers["red/app"] = {BLUE}
        assert not await teams.pull("b", image, RED, by_tag=by_tag)
        await asyncio.sleep(3600)
        teams.registry.trouble = "errors"
        assert not await teams.pull("c", image, RED, by_tag=by_tag)

    play(scene, "hides")


@pytest.mark.parametrize("status", [403, 412])
def test_one_blocked_image_leaves_the_others_their_cover(status):
    async def scene(teams: Teams):
        good = teams.registry.push("red/app:1", b"good", readers=[RED])
        bad = teams.registry.push("red/app:2", b"bad")
        teams.registry.blocked[str(bad.digest)] = status
        assert await teams.pull("a", good, RED, by_tag=True)
        assert not await teams.pull("b", bad, RED, by_tag=True)
        teams.registry.trouble = "errors"
        assert await teams.pull("c", good, RED, by_tag=True)

    play(scene)


def test_an_expired_token_leaves_its_password_the_cover():
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", b"red", readers=[RED])
        assert await teams.pull("a", image, RED, by_tag=True)
        client = teams.client("b", RED)
        assert await client.get(image.repository, "manifests", image.tag, "HEAD")
        await asyncio.sleep(400)
        del teams.registry._tokens[client.header]
        teams.registry.trouble = "tokens fail"
        await client.get(image.repository, "manifests", image.tag, "HEAD")
        assert await teams.pull("c", image, RED, by_tag=True), "another node, with the valid password"

    play(scene)


@pytest.mark.parametrize("trouble", ["errors", "tokens fail"])
def test_a_pull_in_an_outage_gets_layers_that_begin_late(trouble):
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", b"red", readers=[RED])
        assert await teams.pull("a", image, RED, by_tag=True)
        teams.registry.trouble = trouble
        client = teams.client("b", RED)
        assert await client.get(image.repository, "manifests", image.tag, "HEAD")
        client.header = None
        assert await client.get(image.repository, "manifests", image.digest)
        await asyncio.sleep(400)
        stand_in = client.header
        assert await client.get(image.repository, "blobs", Digest.of(b"red"))
        assert client.header == stand_in, "containerd would not log in again"

        teams.registry.trouble = ""
        teams.registry.readers["red/app"] = {BLUE}
        assert not await teams.pull("c", image, RED, by_tag=True)
        assert not await client.get(image.repository, "blobs", Digest.of(b"red")), "a refusal ends the pull"

    play(scene)


def test_a_deleted_tag_leaves_its_password_the_cover():
    async def scene(teams: Teams):
        deleted, kept = (teams.registry.push(f"red/app:{tag}", tag.encode(), readers=[RED]) for tag in "12")
        for image in deleted, kept:
            assert await teams.pull("a", image, RED, by_tag=True)
        del teams.registry.objects["red/app"]["1"], teams.registry.objects["red/app"][str(deleted.digest)]
        assert not await teams.pull("b", deleted, RED, by_tag=True)
        teams.registry.trouble = "errors"
        assert await teams.pull("c", kept, RED, by_tag=True)

    play(scene, "hides")


def test_a_password_that_is_denied_every_image_loses_its_cover():
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", b"red", readers=[RED])
        assert await teams.pull("a", image, RED, by_tag=True)
        teams.registry.blocked[str(image.digest)] = 403
        assert not await teams.pull("b", image, RED, by_tag=True)
        teams.registry.trouble = "errors"
        assert not await teams.pull("c", image, RED, by_tag=True)

    play(scene)
