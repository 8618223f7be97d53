"""A public image is covered for everybody, unless the registry blocks its digest or makes it private."""

import asyncio

import pytest

from mirror.core.oci import Digest
from mirror.pull.access.public import PAUSE_S, WAIT_S, YES_S
from mirror.pull.access.stored import RETRY_S
from mirror.pull.retention import DELAY_S
from tests.support.teams import RED, SETTLE_S, Teams, play

LAYER = b"a public layer"


async def held(teams: Teams, login=None):
    image = teams.registry.push("library/app:1", LAYER, readers=[None, RED])
    assert await teams.pull("a", image, login, by_tag=True)
    teams.registry.log.clear()
    return image


async def seconds_of(pull) -> float:
    began_at = asyncio.get_running_loop().time()
    assert await pull
    return asyncio.get_running_loop().time() - began_at


def test_an_image_that_only_a_login_has_pulled_is_found_to_be_public():
    async def scene(teams: Teams):
        image = await held(teams, RED)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, None, by_tag=True)

    play(scene)


def test_a_node_that_has_asked_for_a_digest_does_not_ask_again_when_a_faster_one_has_its_manifest():
    async def scene(teams: Teams):
        image = teams.registry.push("library/app:1", LAYER, readers=[None])
        late = teams.client("b", None)
        assert await late.get(image.repository, "manifests", image.digest, "HEAD")
        for _, data in image.objects:
            teams.nodes["a"].hold(image.repository, data)
        await asyncio.sleep(1)
        teams.registry.log.clear()
        assert await late.get(image.repository, "manifests", image.digest) == image.manifest
        assert teams.registry.log == []

    play(scene)


@pytest.mark.parametrize("status", [403, 412])
def test_a_blocked_digest_is_refused_and_its_repository_stays_public(status):
    async def scene(teams: Teams):
        image = await held(teams)
        other = teams.registry.push("library/app:2", b"another layer")
        assert await teams.pull("a", other, None)
        teams.registry.blocked[str(image.digest)] = status
        client = teams.client("b", None)
        assert (await client.pull(image), client.status) == (False, status)
        teams.registry.trouble = "errors"
        assert await teams.pull("c", other, None)
        teams.registry.trouble = ""
        teams.registry.blocked.clear()
        assert await teams.pull("c", image, None)

    play(scene)


def test_a_slow_registry_is_waited_for_briefly_and_its_late_refusal_counts_on_all_nodes():
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.blocked[str(image.digest)] = 412
        teams.registry.delay_s = 5
        assert await seconds_of(teams.client("b", None).pull(image)) < WAIT_S + 1
        await asyncio.sleep(30)
        assert not await teams.pull("c", image, None)

    play(scene)


def test_the_cluster_reuses_a_yes_for_a_minute():
    async def scene(teams: Teams):
        image = await held(teams)
        assert await teams.pull("b", image, None)
        assert await teams.pull("c", image, None)
        assert teams.registry.count("HEAD", "/manifests/") == 1
        await asyncio.sleep(YES_S)
        assert await teams.pull("c", image, None)
        assert teams.registry.count("HEAD", "/manifests/") == 2

    play(scene)


def test_a_pull_by_tag_costs_no_check_of_its_digest():
    async def scene(teams: Teams):
        image = await held(teams)
        assert await teams.pull("b", image, None, by_tag=True)
        assert not teams.registry.count("HEAD", str(image.digest))

    play(scene)


def test_a_known_outage_costs_a_pull_by_digest_no_wait():
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.trouble = "hangs"
        assert await teams.pull("b", image, None, by_tag=True)
        assert await seconds_of(teams.client("b", None).pull(image)) < WAIT_S / 10

    play(scene)


@pytest.mark.parametrize("style", ["tokens", "basic", "hides"])
def test_a_deleted_image_stays_available_by_digest(style):
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.objects["library/app"].clear()
        assert await teams.pull("b", image, None)

    play(scene, style)


@pytest.mark.parametrize("style", ["tokens", "basic", "hides"])
def test_a_refused_report_of_a_pull_closes_a_repository_that_has_become_private(style):
    async def scene(teams: Teams):
        image = teams.registry.push("library/app:1", LAYER, readers=[None, RED])
        for _, data in image.objects:  # no agent has downloaded it, so the next pull is reported
            teams.nodes["a"].hold(image.repository, data)
        teams.nodes["a"].agent.links.note_image(image.repository, image.digest)
        await asyncio.sleep(PAUSE_S)
        assert await teams.client("b", None).pull(image)
        assert teams.registry.count("GET", "/manifests/") == 0
        teams.registry.readers["library/app"] = {RED}
        await asyncio.sleep(DELAY_S[1] + SETTLE_S)
        assert await teams.client("c", None).get(image.repository, "blobs", Digest.of(LAYER)) is None

    play(scene, style)


@pytest.mark.parametrize("style", ["tokens", "basic", "hides"])
@pytest.mark.parametrize("sign", ["a pull by digest", "a pull by tag", "a new image", "a day"])
def test_a_repository_that_has_become_private_is_closed_after(style, sign, monkeypatch):
    monkeypatch.setattr("mirror.pull.access.stored.STORED_S", RETRY_S)

    async def scene(teams: Teams):
        image = await held(teams)
        await asyncio.sleep(PAUSE_S)
        teams.registry.readers["library/app"] = {RED}
        if sign == "a new image":
            assert await teams.pull("a", teams.registry.push("library/app:2", b"new"), RED, by_tag=True)
        elif sign == "a day":
            await asyncio.sleep(3 * RETRY_S)
        else:
            assert not await teams.pull("b", image, None, by_tag=sign == "a pull by tag")
        assert await teams.client("c", None).get(image.repository, "blobs", Digest.of(LAYER)) is None

    play(scene, style)


@pytest.mark.parametrize(("status", "readers"), [(404, [None]), (403, [None]), (403, [RED])])
def test_without_its_stored_image_a_repository_is_public_only_if_another_can_be_pulled(status, readers):
    async def scene(teams: Teams):
        image = teams.registry.push("library/app:1", LAYER, readers=readers)
        teams.registry.push("library/app:2", b"new")
        teams.registry.list_to_anybody("1", "2")
        for reference in image.tag, image.digest:
            teams.registry.fail(f"/manifests/{reference}", status)
        node = teams.nodes["a"]
        node.agent.links.note_image(image.repository, image.digest)
        await asyncio.sleep(PAUSE_S)
        assert (image.repository in node.sources.access.open) is (None in readers)

    play(scene, "basic", "a")


@pytest.mark.parametrize("status", [403, 404])
@pytest.mark.parametrize("sign", ["a pull by digest", "a pull by tag", "a day"])
def test_a_repository_that_has_become_private_is_closed_although_anybody_may_list_its_tags(status, sign, monkeypatch):
    monkeypatch.setattr("mirror.pull.access.stored.STORED_S", RETRY_S)

    async def scene(teams: Teams):
        image = await held(teams)
        await asyncio.sleep(PAUSE_S)
        teams.registry.list_to_anybody(image.tag)
        teams.registry.readers["library/app"] = {RED}
        for reference in (image.tag, image.digest) if status == 403 else ():
            teams.registry.fail(f"/manifests/{reference}", status)
        if sign == "a day":
            await asyncio.sleep(3 * RETRY_S)
        else:
            assert not await teams.pull("b", image, None, by_tag=sign == "a pull by tag")
            await asyncio.sleep(PAUSE_S)
        assert image.repository not in teams.nodes["c"].sources.access.open

    play(scene, "hides")


def test_an_empty_list_of_tags_keeps_no_repository_public_that_serves_only_a_login():
    async def scene(teams: Teams):
        image = await held(teams)
        await asyncio.sleep(PAUSE_S)
        teams.registry.list_to_anybody()
        teams.registry.readers["library/app"] = {RED}
        assert await teams.pull("a", teams.registry.push("library/app:2", b"new"), RED, by_tag=True)
        assert await teams.client("c", None).get(image.repository, "blobs", Digest.of(LAYER)) is None

    play(scene, "hides")


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_repository_stays_public_although_its_first_tags_cannot_be_pulled(is_deleted):
    async def scene(teams: Teams):
        image = await held(teams)
        await asyncio.sleep(PAUSE_S)
        teams.registry.list_to_anybody("old")
        if is_deleted:
            teams.registry.objects["library/app"].clear()
            teams.registry.fail("/manifests/old", 412)
        assert await teams.client("a", None).get(image.repository, "manifests", "mistyped", "HEAD") is None
        await asyncio.sleep(PAUSE_S)
        teams.registry.trouble = "errors"
        assert await teams.pull("c", image, None)

    play(scene)
