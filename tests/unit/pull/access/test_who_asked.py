"""An answer applies to exactly who asked: this password, these credentials of the node, this name and this image."""

import asyncio
import json
from dataclasses import replace

import pytest

from mirror.app.coverage import missing_grants
from mirror.core.content.source import Request
from mirror.core.oci import Digest, Kind
from mirror.p2p.cluster.grant_clients import ANY_IDENTITY, ANYBODY
from mirror.pull.access.node_credentials import REFRESH_S
from mirror.pull.access.open_here import REOPEN_S
from mirror.pull.access.stored import RETRY_S, REVIEW_S
from mirror.pull.policy import Policy, Refused, RegistryPolicy
from mirror.upstream.challenge import basic_header
from mirror.upstream.endpoints import Endpoint, Registries
from tests.support.teams import BLUE, CORP, KEY, RED, SETTLE_S, Identity, Registry, Teams, _Response, play

LAYER = b"the red team's code"
OWN = basic_header("agents", "word")
NEW = basic_header("red", "a new word")
all_styles = pytest.mark.parametrize("style", ["tokens", "basic", "hides"])
both_logins = pytest.mark.parametrize("style", ["tokens", "basic"])


async def gets_layer(teams, node, login, image, under=None) -> bool:
    layer = Digest.of(image.blobs[-1])
    return await teams.client(node, login).get((under or image).repository, "blobs", layer) is not None


async def cause(teams, node, image):
    agent = teams.nodes[node]
    found = replace(missing_grants(agent.agent, agent.sources), has_containerd=True)
    return await found.cause(image.repository, image.digest)


# Names.


@pytest.mark.parametrize("login", [None, RED])
@pytest.mark.parametrize("trouble", ["", "errors"])
def test_a_digest_of_another_repository_starts_no_pull_until_it_is_promoted(login, trouble):
    async def scene(teams: Teams):
        build = teams.registry.push("staging/app:2", LAYER, readers=[None])
        prod = teams.registry.push("prod/app:1", b"old", readers=[login])
        assert all([await teams.pull("a", each, login) for each in (build, prod)])
        teams.registry.trouble = trouble
        for kind in "manifests", "blobs":
            assert await teams.client("b", login).get(prod.repository, kind, build.digest, "HEAD") is None
        teams.registry.trouble = ""
        await asyncio.sleep(REVIEW_S)
        teams.registry.objects["prod/app"] |= teams.registry.objects["staging/app"]
        teams.registry.log.clear()
        client = teams.client("b", login)
        assert await client.get(prod.repository, "manifests", build.digest, "HEAD")
        assert await client.get(prod.repository, "blobs", Digest.of(LAYER)) == LAYER
        assert teams.registry.count("GET", "/blobs/") <= bool(login), "at most the proof for a blob"

    play(scene, names="ab")


# Single tags.


async def mixed(teams: Teams, order="build first"):
    build = teams.registry.push("red/app:next", LAYER, readers=[RED])
    release = teams.registry.push("red/app:1", b"released")
    teams.registry.push("blue/app:1", b"blue", readers=[BLUE])
    teams.registry.open_images.append(release)
    pulls = [(build, RED), (release, None)]
    for image, login in pulls if order == "build first" else reversed(pulls):
        assert await teams.pull("a", image, login, by_tag=True)
    return build, release


@all_styles
@pytest.mark.parametrize("order", ["build first", "release first"])
def test_an_open_tag_opens_no_other_and_keeps_its_own_cover(style, order):
    async def scene(teams: Teams):
        build, release = await mixed(teams, order)
        await asyncio.sleep(2 * REOPEN_S + RETRY_S)
        assert await teams.pull("b", release, None)
        assert not await gets_layer(teams, "b", None, build)
        assert not await teams.pull("b", build, None)
        assert await cause(teams, "c", release) is None
        teams.registry.trouble = "errors"
        assert await teams.pull("c", release, None, by_tag=True)
        assert not await gets_layer(teams, "c", None, build)
        assert not await teams.pull("c", build, None, by_tag=True)

    play(scene, style)


@both_logins
@pytest.mark.parametrize("by_tag", [True, False])
@pytest.mark.parametrize(("credential", "reader"), [("key", KEY), ("login", OWN)])
def test_a_tag_that_needs_the_nodes_credentials_is_not_taken_for_public(style, by_tag, credential, reader):
    async def scene(teams: Teams):
        await teams.start("c", **{credential: reader})
        teams.registry.open_images.append(release := teams.registry.push("red/app:1", b"for all"))
        assert await teams.pull("a", release, None)
        build = teams.registry.push("red/app:next", LAYER, readers=[reader])
        assert await teams.pull("c", build, None, by_tag=by_tag)
        assert not await gets_layer(teams, "b", None, build)

    play(scene, style, "ab")


@all_styles
@pytest.mark.parametrize("is_known", [True, False])
def test_a_password_that_gets_an_open_tag_gets_no_other_image(style, is_known):
    async def scene(teams: Teams):
        build = teams.registry.push("red/app:next", LAYER, readers=[RED])
        teams.registry.push("blue/app:1", b"blue", readers=[BLUE])
        assert await teams.pull("a", build, RED)
        for tag, login in [("1", None)] * is_known + [("2", BLUE)]:
            teams.registry.open_images.append(release := teams.registry.push(f"red/app:{tag}", tag.encode()))
            client = teams.client("b", login)
            client.header = login if style == "basic" else None
            assert await client.pull(release)
        assert not (is_known and await client.get(build.repository, "blobs", Digest.of(LAYER)))
        await asyncio.sleep(SETTLE_S)
        assert not await gets_layer(teams, "b", BLUE, build)
        assert not await teams.pull("b", build, BLUE)
        teams.registry.trouble = "errors"
        assert [await teams.pull("c", build, each) for each in (BLUE, RED)] == [False, True]

    play(scene, style)


def test_a_new_password_gets_its_grant_in_a_repository_with_open_tags():
    async def scene(teams: Teams):
        await mixed(teams)
        build = teams.registry.push("red/app:later", b"later", readers=[NEW])
        assert await teams.pull("a", build, NEW)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", build, NEW)

    play(scene, names="ab")


@pytest.mark.parametrize("by_tag", [True, False])
def test_a_refusal_closes_an_open_tag(by_tag):
    async def scene(teams: Teams):
        _, release = await mixed(teams)
        teams.registry.open_images.clear()
        assert not await teams.pull("b", release, None, by_tag=by_tag)
        teams.registry.trouble = "errors"
        assert not await teams.pull("b", release, None)

    play(scene, names="ab")


def test_private_tags_from_before_the_agent_keep_their_repository_closed():
    async def scene(teams: Teams):
        build = teams.registry.push("red/app:next", LAYER, readers=[RED])
        teams.registry.open_images += [teams.registry.push(f"red/app:{tag}", tag.encode()) for tag in "123"]
        for image in build, *teams.registry.open_images:
            for _, data in image.objects:
                teams.nodes["a"].hold(image.repository, data)
            teams.nodes["a"].agent.links.note_image(image.repository, image.digest)
        await asyncio.sleep(2 * REOPEN_S)
        teams.registry.trouble = "errors"
        assert not await teams.pull("b", build, None)

    for seed in range(4):
        play(scene, names="ab", seed=seed)


@all_styles
def test_a_repository_opens_again_after_a_passing_refusal(style):
    async def scene(teams: Teams):
        images = [teams.registry.push(f"library/app:{tag}", tag.encode(), readers=[None]) for tag in "12"]
        assert all([await teams.pull("a", each, None) for each in images])
        await asyncio.sleep(REVIEW_S)
        teams.registry.readers["library/app"] = {RED}
        assert not await teams.pull("b", images[0], None)
        teams.registry.readers["library/app"] = {None}
        assert await teams.pull("b", images[0], None)
        await asyncio.sleep(REOPEN_S + 2 * REVIEW_S)
        assert images[0].repository in teams.nodes["b"].sources.access.open

    play(scene, style, "ab")


def test_the_earlier_images_of_a_repository_that_is_made_public_get_cover():
    async def scene(teams: Teams):
        old = teams.registry.push("library/app:1", LAYER, readers=[RED])
        assert await teams.pull("a", old, RED)
        await asyncio.sleep(2 * REVIEW_S)
        assert await teams.pull("a", teams.registry.push("library/app:2", b"new", readers=[None]), None)
        await asyncio.sleep(REVIEW_S + SETTLE_S)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", old, None)

    play(scene, names="ab")


# Passwords.


@pytest.mark.parametrize("style", ["tokens", "basic", "lenient"])
@pytest.mark.parametrize("where", ["red/app", "blue/app"])
def test_a_refused_password_is_suspended_at_its_registry_until_it_works_again(style, where):
    async def scene(teams: Teams):
        teams.registry.has_claims = True
        images = {
            name: teams.registry.push(f"{name}:1", name.encode(), readers=[RED]) for name in ("red/app", "red/db")
        }
        assert all([await teams.pull("a", each, RED) for each in images.values()])
        images["blue/app"] = teams.registry.push("blue/app:1", b"blue")
        readers = teams.registry.readers
        teams.registry.readers = {}
        assert not await teams.pull("b", images[where], RED)
        teams.registry.trouble = "errors"
        assert not await teams.pull("b", images["red/db"], RED)
        assert await cause(teams, "b", images["red/db"]) == "secret_unseen"
        teams.registry.trouble = ""
        teams.registry.readers = readers
        await asyncio.sleep(REVIEW_S)
        assert await teams.pull("a", images["red/app"], RED)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", images["red/db"], RED)

    play(scene, style, "ab")


@both_logins
def test_a_password_that_loses_one_repository_keeps_the_others(style):
    async def scene(teams: Teams):
        app, db = (teams.registry.push(f"red/{name}:1", name.encode(), readers=[RED]) for name in ("app", "db"))
        assert all([await teams.pull("a", each, RED) for each in (app, db)])
        teams.registry.readers["red/app"] = set()
        assert not await teams.pull("b", app, RED)
        teams.registry.trouble = "errors"
        assert [await teams.pull("b", each, RED) for each in (app, db)] == [False, True]

    play(scene, style, "ab")


@pytest.mark.parametrize("status", [401, 403])
def test_an_expired_tag_and_a_refused_list_leave_the_password_its_cover(status):
    async def scene(teams: Teams):
        old, new = (teams.registry.push(f"red/app:{tag}", tag.encode(), readers=[RED]) for tag in "12")
        assert all([await teams.pull("a", each, RED, by_tag=True) for each in (old, new)])
        del teams.registry.objects["red/app"]["1"], teams.registry.objects["red/app"][str(old.digest)]
        teams.registry.fail("/tags/list", status)
        assert not await teams.pull("b", old, RED, by_tag=True)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", new, RED, by_tag=True)

    play(scene, names="ab")


@pytest.mark.parametrize("login", [None, RED])
def test_an_emptied_repository_is_public_if_an_anonymous_token_allows_pulls(login):
    async def scene(teams: Teams):
        teams.registry.has_claims = True
        image = teams.registry.push("library/app:1", LAYER, readers=[login])
        teams.registry.objects["library/app"].clear()
        for _, data in image.objects:
            teams.nodes["a"].hold(image.repository, data)
        teams.nodes["a"].agent.links.note_image(image.repository, image.digest)
        await asyncio.sleep(SETTLE_S)
        assert await teams.pull("b", image, None) is (login is None)

    play(scene, "hides", "ab")


@both_logins
def test_a_public_rollout_with_a_pull_secret_downloads_its_manifest_once(style):
    async def scene(teams: Teams):
        image = teams.registry.push("library/app:1", LAYER, readers=[None, RED])
        clients = [teams.client(name, RED) for name in teams.nodes]
        assert all(await asyncio.gather(*(each.pull(image, by_tag=True) for each in clients)))
        assert teams.registry.count("GET", "/manifests/") <= 1

    play(scene, style, "abcdef")


# Banned nodes.


@both_logins
@pytest.mark.parametrize("login", [None, RED])
@pytest.mark.parametrize("is_first", [False, True])
def test_a_node_that_is_refused_everything_ends_no_cover(style, login, is_first):
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", LAYER, readers=[login])
        teams.registry.banned = {"b"}
        if is_first:
            teams.nodes["b"].agent.links.note_image(image.repository, image.digest)
            await asyncio.sleep(SETTLE_S)
        assert await teams.pull("a", image, login, by_tag=True)
        assert login or image.repository in teams.nodes["a"].sources.access.open
        client = teams.client("b", login)
        client.header = login if style == "basic" else None
        assert not await client.pull(image, by_tag=True)
        await asyncio.sleep(REVIEW_S)
        teams.registry.trouble = "errors"
        assert await teams.pull("c", image, login, by_tag=True)

    play(scene, style)


@pytest.mark.parametrize("login", [None, RED])
@pytest.mark.parametrize("is_firewall", [True, False])
def test_a_token_servers_403_ends_cover_unless_it_forbids_the_node_every_login(login, is_firewall):
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", LAYER, readers=[login])
        assert await teams.pull("a", image, login, by_tag=True)
        await asyncio.sleep(REVIEW_S)
        issue = teams.registry._issue

        def forbid(node, given, repository):
            response = issue(node, given, repository)
            response.status = 403 if is_firewall or given == login else response.status
            return response

        teams.registry._issue = forbid
        assert await teams.pull("b", image, login) is (is_firewall and not login)
        teams.registry.trouble = "errors"
        assert await teams.pull("c", image, login) is is_firewall

    play(scene)


# The credentials of nodes.


@both_logins
@pytest.mark.parametrize(("credential", "reader"), [("key", KEY), ("login", OWN)])
def test_a_nodes_credentials_open_a_repository_only_on_nodes_with_the_same(style, credential, reader):
    async def scene(teams: Teams):
        for name, value in ("a", reader), ("twin", reader), ("other", basic_header("agents", "another word")):
            await teams.start(name, **{credential: value})
        image = teams.registry.push("red/app:1", LAYER, readers=[reader])
        public = teams.registry.push("library/app:1", b"public", readers=[None])
        assert await teams.pull("a", image, None)
        assert await teams.pull("b", public, None)
        assert not await gets_layer(teams, "b", None, image, under=public)
        assert (await cause(teams, "twin", image), bool(await cause(teams, "b", image))) == (None, True)
        teams.registry.trouble = "errors"
        assert [await teams.pull(each, image, None) for each in ("b", "other", "twin")] == [False, False, True]
        assert await teams.pull("twin", public, None)

    play(scene, style, "b")


@both_logins
def test_a_password_that_needs_the_nodes_header_has_no_cover_without_it(style):
    async def scene(teams: Teams):
        for name in "ab":
            await teams.start(name, key=KEY)
        image = teams.registry.push("red/app:1", LAYER, readers=[RED])
        assert await teams.pull("a", image, RED)
        assert await cause(teams, "c", image)
        teams.registry.trouble = "errors"
        assert [await teams.pull(each, image, RED) for each in "cb"] == [False, True]

    play(scene, style, "c")


def test_a_stranger_has_no_cover_once_the_nodes_header_is_refused():
    async def scene(teams: Teams):
        await teams.start("a", key=KEY)
        image = teams.registry.push("red/app:1", LAYER, readers=[KEY])
        client = teams.client("a", BLUE)
        client.header = BLUE
        assert await client.pull(image)
        await asyncio.sleep(REVIEW_S)
        teams.registry.readers["red/app"] = {RED}
        assert not await teams.pull("a", image, None)
        teams.registry.trouble = "errors"
        assert not await teams.pull("a", image, BLUE)

    play(scene, "basic", "")


@both_logins
@pytest.mark.parametrize("credential", [{"login": OWN}, {"key": KEY}])
def test_a_public_image_that_a_nodes_credentials_have_got_is_public_on_all_nodes(style, credential):
    async def scene(teams: Teams):
        await teams.start("a", **credential)
        image = teams.registry.push("library/app:1", LAYER, readers=[None, OWN])
        assert await teams.pull("a", image, None)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, None)

    play(scene, style, "b")


@both_logins
@pytest.mark.parametrize("login", [None, basic_header("agents", "rotated")])
def test_a_removed_login_closes_its_repositories_at_once_and_a_rotated_one_is_asked_about(style, login):
    async def scene(teams: Teams):
        await teams.start("a", login=OWN)
        image = teams.registry.push("red/app:1", LAYER, readers=[OWN, login or OWN])
        assert await teams.pull("a", image, BLUE if style == "basic" else None)
        teams.write_login("a", login)
        await asyncio.sleep(RETRY_S + 2 * REVIEW_S if login else REFRESH_S)
        teams.registry.trouble = "errors"
        assert [await teams.pull("a", image, each) for each in (None, BLUE)] == [bool(login)] * 2

    play(scene, style, "")


@pytest.mark.parametrize("credential", ["key", "login", "certificate"])
@pytest.mark.parametrize("rule", ["", ",refused=keep"])
def test_a_repository_that_the_nodes_credentials_had_opened_for_all_is_closed(credential, rule, monkeypatch, tmp_path):
    monkeypatch.setattr("mirror.pull.access.anonymous.ABANDONED_S", 1)
    monkeypatch.setattr("mirror.pull.access.stored.STORED_S", 1)

    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", LAYER, readers=[KEY, OWN])
        (certificate := tmp_path / "client.crt").touch()
        host = Endpoint(f"https://{CORP}", headers=(("X-Key", KEY),), client_certificates=((certificate, None),))
        options = {"key": {"key": KEY}, "login": {"login": OWN}, "certificate": {"hosts": Registries({CORP: (host,)})}}
        holder = await teams.start("a", **options[credential])
        holder.set_policy(Policy({CORP: RegistryPolicy(**{"refused": Refused.KEEP} if rule else {})}))
        holder.agent.grants.allow(image.repository, [ANYBODY], 0.0)
        await asyncio.sleep(SETTLE_S)
        holder.agent.links.note_image(image.repository, image.digest)
        await asyncio.sleep(SETTLE_S)
        holder.sources.access.open.take_back(image.repository)
        assert [image.repository in teams.nodes[each].sources.access.open for each in "ab"] == [True, False]

    play(scene, names="b")


def behind_a_cache(teams: Teams, node, cache: Registry) -> None:
    async def exchange(method, server, endpoint, path, headers):
        host = cache if "cache.test" in endpoint.url else teams.registry
        return await host.exchange(method, server, endpoint, path, headers)

    node.sources.upstream.sender.exchange = exchange


@pytest.mark.parametrize("status", [404, 502])
@pytest.mark.parametrize("is_public", [True, False])
def test_the_agents_login_at_a_cache_opens_only_what_that_cache_serves(status, is_public, tmp_path):
    async def scene(teams: Teams):
        (file := tmp_path / "auth.json").write_text(json.dumps({"auths": {"cache.test": {"auth": OWN[6:]}}}))
        cache = Registry("basic")
        image = teams.registry.push("red/app:1", LAYER, readers=[None if is_public else RED])
        cache.push("red/app:1", LAYER if is_public else b"another", readers=[OWN])
        for reference in () if is_public else (image.tag, image.digest):
            cache.fail(f"/manifests/{reference}", status)
        for name in "ab":
            hosts = Registries({CORP: (Endpoint("https://cache.test"), Endpoint(f"https://{CORP}"))})
            behind_a_cache(teams, await teams.start(name, hosts=hosts, cache_auth_file=file), cache)
        assert await teams.pull("a", image, None if is_public else RED, by_tag=True)
        await asyncio.sleep(RETRY_S)
        teams.registry.log.clear()
        await asyncio.sleep(3 * RETRY_S)
        assert not teams.registry.log, "an answered repository is left alone"
        assert await gets_layer(teams, "b", None, image) is is_public
        teams.registry.trouble = cache.trouble = "errors"
        assert await teams.pull("plain", image, None) is is_public

    play(scene, names=["plain"])


def test_a_pull_secrets_yes_is_not_taken_for_that_of_a_login_that_has_just_lost_its_permission():
    async def scene(teams: Teams):
        await teams.start("a", login=OWN)
        image = teams.registry.push("red/app:1", LAYER, readers=[OWN, RED])
        assert await teams.pull("a", image, None, by_tag=True)
        teams.registry.readers["red/app"] = {RED}
        assert [await teams.pull("a", image, each, by_tag=True) for each in (None, RED)] == [False, True]
        teams.registry.trouble = "errors"
        assert not await teams.pull("a", image, None, by_tag=True)

    play(scene, "basic", "")


@pytest.mark.parametrize("is_allowed", [True, False])
def test_a_changed_login_inherits_the_cover_until_the_registry_has_answered_for_it(is_allowed):
    async def scene(teams: Teams):
        await teams.start("a", login=OWN)
        image = teams.registry.push("red/app:1", LAYER, readers=[OWN, NEW if is_allowed else OWN])
        assert await teams.pull("a", image, None)
        teams.registry.trouble = "errors"
        for login in BLUE, NEW:
            teams.write_login("a", login)
            await asyncio.sleep(REFRESH_S)
            assert await teams.pull("a", image, None)
        teams.registry.trouble = ""
        await asyncio.sleep(RETRY_S + 2 * REVIEW_S)
        teams.registry.trouble = "errors"
        assert await teams.pull("a", image, None) is is_allowed

    play(scene, "basic", "")


def test_client_certificates_are_compared_by_their_content(tmp_path):
    async def scene(teams: Teams):
        repository = teams.registry.push("red/app:1").repository
        clients = []
        for name, content in ("a", "first"), ("b", "first"), ("c", "second"), ("d", None), ("e", None):
            file = tmp_path / ("twin" if name == "b" else "client.crt")
            file.write_text(content) if content else file.unlink(missing_ok=True)
            hosts = Registries({CORP: (Endpoint(f"https://{CORP}", client_certificates=((file, None),)),)})
            credentials = (await teams.start(name, hosts=hosts)).sources.access.open.credentials
            await credentials.refresh(repository)
            clients.append(credentials.without_password(repository))
        assert clients[0] == clients[1]
        assert len({(ANYBODY,), *clients}) == 5

    play(scene, names="")


@pytest.mark.parametrize(
    ("second", "is_covered"),
    [
        pytest.param(Identity(NEW, "first"), True, id="the same user and pool"),
        pytest.param(Identity(NEW, "second"), False, id="another pool"),
        pytest.param(Identity(BLUE, "first", "cloud"), False, id="another user"),
        pytest.param(Identity(NEW, None), False, id="its pool is not known yet"),
        pytest.param(Identity(None, "first", "cloud"), True, id="a cloud's provider fails"),
        pytest.param(Identity(None, "first"), False, id="another provider fails"),
        pytest.param(None, False, id="no provider"),
    ],
)
def test_an_identitys_yes_applies_to_nodes_with_the_same_user_and_pool(second, is_covered):
    async def scene(teams: Teams):
        await teams.start("a", identity=Identity(RED, "first", "cloud"))
        image = teams.registry.push("red/app:1", LAYER, readers=[RED])
        assert await teams.pull("a", image, RED)
        await teams.start("b", identity=second)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, None) is is_covered

    play(scene, "basic", "")


@pytest.mark.parametrize("login", [NEW, BLUE])
def test_the_outage_check_has_another_pool_ask_with_its_own_identity(login):
    async def scene(teams: Teams):
        flags = {"prefetch_provider_images": CORP, "prefetch_provider": "/provider"}
        await teams.start("a", identity=Identity(RED, "first"), **flags)
        await teams.start("b", identity=Identity(login, "second"), **flags)
        image = teams.registry.push("red/app:1", LAYER, readers=[RED, NEW])
        assert await teams.pull("a", image, RED)
        assert await cause(teams, "b", image) == "identity_unchecked"
        await asyncio.sleep(SETTLE_S)
        assert await cause(teams, "b", image) is None
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, None) is (login == NEW)

    play(scene, "basic", "")


@pytest.mark.parametrize("at_start", [None, "another"])
def test_a_node_asks_with_its_identity_soon_after_it_has_learned_its_pool(at_start):
    async def scene(teams: Teams):
        await teams.start("a", identity=Identity(RED, at_start))
        image = teams.registry.push("red/app:1", LAYER, readers=[RED])
        assert await teams.pull("a", image, RED)
        teams.nodes["a"].sources.access.open.credentials.pool = "first"
        await asyncio.sleep(REVIEW_S + SETTLE_S)
        await teams.start("b", identity=Identity(RED, "first"))
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, None)

    play(scene, "basic", "")


async def two_pools_with_a_workload(teams: Teams, login: str):
    """Only the first pool has the workload's image, and no command runs."""
    image = teams.registry.push("red/app:1", LAYER, readers=[RED, NEW])
    flags = {"prefetch_copies": 1, "prefetch_copies_images": f"{image.repository}@{image.digest}"}
    await teams.start("a", identity=Identity(RED, "first"), **flags)
    await teams.start("b", identity=Identity(login, "second"), **flags)
    assert await teams.pull("a", image, RED)
    await asyncio.sleep(REVIEW_S + SETTLE_S)
    return image


@pytest.mark.parametrize("login", [NEW, BLUE])
def test_each_pool_asks_once_a_day_for_a_workload_image_that_it_has_never_pulled(login):
    async def scene(teams: Teams):
        image = await two_pools_with_a_workload(teams, login)
        requests = teams.registry.count("HEAD", "/manifests/")
        await asyncio.sleep(3 * RETRY_S)
        assert teams.registry.count("HEAD", "/manifests/") == requests
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, None) is (login == NEW)

    play(scene, "basic", "")


def test_a_refused_pool_asks_again_once_its_pod_has_pulled_the_workload_image():
    async def scene(teams: Teams):
        image = await two_pools_with_a_workload(teams, BLUE)
        teams.registry.push("red/app:1", LAYER, readers=[RED, BLUE])
        assert await teams.pull("b", image, BLUE)
        await teams.start("c", identity=Identity(BLUE, "second"))
        teams.registry.trouble = "errors"
        assert await teams.pull("c", image, None)

    play(scene, "basic", "")


@pytest.mark.parametrize("has_provider", [True, False])
def test_the_identity_that_0_16_0_has_stored_applies_until_a_pool_has_its_own_answer(has_provider):
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", LAYER, readers=[RED])
        assert await teams.pull("a", image, RED)
        teams.nodes["a"].agent.grants.allow(image.repository, [ANY_IDENTITY], 0.0)
        await teams.start("b", identity=Identity(BLUE, "second") if has_provider else None)
        teams.registry.trouble = "errors"
        assert bool(await teams.client("b", None).get(image.repository, "manifests", image.digest)) is has_provider
        teams.registry.trouble = ""
        await asyncio.sleep(RETRY_S)
        await teams.start("c", identity=Identity(RED, "first"))
        assert await teams.pull("c", image, RED)
        teams.registry.trouble = "errors"
        assert await teams.client("b", None).get(image.repository, "manifests", image.digest, "HEAD") is None

    play(scene, "basic", "a")


# Blobs.


@pytest.mark.parametrize("size", [10, 100_000])
@pytest.mark.parametrize("is_right", [True, False])
@pytest.mark.parametrize("answer", [(200, {}), (206, {"Content-Range": "bytes 0-0/*"})])
def test_a_blob_of_unknown_length_admits_its_client_unless_it_is_small_and_wrong(size, is_right, answer):
    async def scene(teams: Teams):
        class Chunked(_Response):
            async def read_whole(self, bytes_max):
                if len(self.body) > bytes_max:
                    raise ValueError("too long")
                return self.body

        image = teams.registry.push("red/app:1", layer := bytes(size), readers=[RED])
        teams.registry.answers[str(Digest.of(layer))] = Chunked(*answer, body=layer if is_right else b"Log in first")
        proof = teams.nodes["a"].sources.upstream.prove(Request(image.repository, Kind.BLOB, Digest.of(layer)))
        (result,) = await asyncio.gather(proof, return_exceptions=True)
        assert isinstance(result, Exception) is not is_right

    play(scene, names="a")
