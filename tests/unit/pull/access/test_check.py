"""Access to private images, on whole agents in simulated time. `tests.property.test_private` has the general law."""

import asyncio
from dataclasses import replace

import pytest

from gossip import ClusterSecret
from mirror.core.content.source import Request
from mirror.core.errors import NotFoundError
from mirror.core.observability.repeats import OWN_CLIENT
from mirror.core.oci import Digest, Kind
from mirror.pull.access.admissions import PULL_S
from mirror.pull.access.check import CHALLENGE_S
from mirror.pull.access.guesses import GUESSES_MAX, WINDOW_S
from mirror.pull.access.inquiry import Inquiry
from mirror.pull.access.proof import Asker, Evidence, Fact
from mirror.pull.access.stored import RETRY_S
from mirror.pull.oci_api.request import OWN_KEY_HEADER
from mirror.pull.policy import Policy, Refused, RegistryPolicy
from mirror.upstream.challenge import STAND_IN_USER, basic_header
from mirror.upstream.error_responses import OutageError
from mirror.upstream.hangs import HANG_S, HUNG_WAIT_S
from tests.support.teams import BLUE, CORP, RED, Identity, Teams, password_of, play

LAYER = b"the red team's code"
both_logins = pytest.mark.parametrize("style", ["tokens", "basic"])


async def held(teams: Teams, readers=(RED,)):
    """Publish the red team's image, and let node `a` pull it."""
    teams.registry.push("blue/app:1", b"blue", readers=[BLUE])
    image = teams.registry.push("red/app:1", LAYER, readers=readers)
    assert await teams.pull("a", image, RED, by_tag=True)
    return image


def now() -> float:
    return asyncio.get_running_loop().time()


@both_logins
def test_a_private_pull_gets_its_manifest_from_the_registry_and_its_layers_from_a_peer(style):
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.log.clear()
        assert await teams.pull("b", image, RED)
        assert (teams.registry.count("GET", "/manifests/"), teams.registry.count("GET", "/blobs/")) == (1, 0)
        assert teams.registry.count("GET", "/token") == (style == "tokens")

    play(scene, style)


@both_logins
@pytest.mark.parametrize("trouble", ["errors", "refuses", "hangs"])
@pytest.mark.parametrize("by_tag", [True, False])
def test_in_an_outage_only_the_accepted_password_gets_the_image(style, trouble, by_tag):
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.trouble = trouble
        assert await teams.pull("b", image, RED, by_tag=by_tag)
        for login in None, BLUE, basic_header("red", "a guess"):
            assert not await teams.pull("b", image, login, by_tag=by_tag)
            assert await teams.client("b", login).get(image.repository, "blobs", Digest.of(LAYER)) is None

    play(scene, style)


@pytest.mark.parametrize("delay_s", [3, 15, 45])
def test_a_slow_registry_refuses_a_revoked_password_and_serves_a_valid_one(delay_s):
    async def scene(teams: Teams):
        image = await held(teams)
        for name in "bc":  # an agent that has never reached the token server leaves a slow one to the runtime
            assert await teams.client(name, RED).get(image.repository, "manifests", image.digest, "HEAD")
        teams.registry.readers["red/app"] = {BLUE}
        teams.registry.delay_s = delay_s
        assert not await teams.pull("b", image, RED)
        assert await teams.client("c", BLUE).get(image.repository, "manifests", image.digest, "HEAD")

    play(scene)


@pytest.mark.parametrize("password_s", [1.5, 15])
def test_a_token_server_that_is_slow_only_for_passwords_is_waited_for_and_its_refusal_counts(password_s):
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.password_s = password_s
        assert await teams.pull("b", image, RED)
        teams.registry.readers["red/app"] = {BLUE}
        assert not await teams.pull("c", image, RED)
        teams.registry.trouble = "errors"
        assert not await teams.pull("c", image, RED)

    play(scene)


def test_a_pull_waits_out_a_hang_once():
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.trouble = "hangs"
        for wait_s in HANG_S, HUNG_WAIT_S:
            began_at = now()
            assert await teams.client("b", RED).pull(image)
            assert 0.99 * wait_s <= now() - began_at < 1.5 * wait_s

    play(scene)


def test_a_stand_in_skips_the_registry_only_once_and_reaches_no_server():
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.trouble = "errors"
        client = teams.client("b", RED)
        assert await client.get(image.repository, "manifests", image.digest, "HEAD")
        teams.registry.trouble = ""
        assert await client.get(image.repository, "manifests", image.digest, "HEAD") is None
        stand_ins = basic_header(STAND_IN_USER, "")
        assert not [each for each in teams.registry.log if (each[2] or "").startswith(stand_ins)]
        teams.registry.trouble = "errors"
        assert await teams.pull("c", image, RED), "the refusal of a stand-in revokes nothing"

    play(scene)


@pytest.mark.parametrize("style", ["tokens", "basic", "hides", "lenient"])
def test_a_refusal_on_one_node_ends_the_cover_and_the_running_admission_on_all(style):
    async def scene(teams: Teams):
        image = await held(teams)
        running = teams.client("a", RED)
        assert await running.get(image.repository, "blobs", Digest.of(LAYER))
        teams.registry.readers["red/app"] = {BLUE}
        assert not await teams.pull("b", image, RED)
        teams.registry.trouble = "errors"
        assert await running.get(image.repository, "blobs", Digest.of(LAYER)) is None
        assert not await teams.pull("c", image, RED)

    play(scene, style)


def test_a_token_that_outlasts_its_password_restores_no_grant():
    async def scene(teams: Teams):
        image = await held(teams)
        keeper = teams.client("c", RED)
        assert await keeper.get(image.repository, "manifests", image.digest, "HEAD")
        teams.registry.readers["red/app"] = {BLUE}
        assert not await teams.pull("b", image, RED)
        assert await keeper.get(image.repository, "manifests", image.digest, "HEAD"), "the registry still accepts it"
        teams.registry.trouble = "errors"
        assert not await teams.pull("b", image, RED)

    play(scene)


def test_an_admission_to_layers_ends_without_a_new_answer():
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.readers["red/app"] = {BLUE}
        await asyncio.sleep(PULL_S)
        assert await teams.client("a", RED).get(image.repository, "blobs", Digest.of(LAYER)) is None

    play(scene, "basic")


@pytest.mark.parametrize(("style", "login"), [("basic", BLUE), ("lenient", basic_header("red", "a guess"))])
def test_a_password_that_pulled_a_public_image_has_no_cover_once_it_is_private(style, login):
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", LAYER, readers=[None, RED])
        first = teams.client("a", login)
        first.header = login if style == "basic" else None
        assert await first.pull(image)
        await asyncio.sleep(10)
        teams.registry.readers["red/app"] = {RED}
        assert not await teams.pull("b", image, None)
        teams.registry.trouble = "errors"
        assert not await teams.pull("c", image, login)

    play(scene, style)


def test_guesses_are_limited_and_then_not_even_the_right_one_shows():
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.trouble = "errors"

        async def tries(node, login):
            client = teams.client(node, login)
            client.header = login
            return await client.get(image.repository, "blobs", Digest.of(LAYER))

        assert not any(await asyncio.gather(*(tries("b", BLUE) for _ in range(2 * GUESSES_MAX))))
        assert await tries("b", RED), "a repeated password counts once"
        guesses = [basic_header("red", str(number)) for number in range(GUESSES_MAX)]
        assert not any(await asyncio.gather(*(tries("b", each) for each in guesses)))
        assert not await tries("b", RED)
        assert await tries("c", RED)
        await asyncio.sleep(WINDOW_S)
        assert await tries("b", RED)

    play(scene, "basic")


def test_grants_outlast_a_restart_of_all_agents_and_two_rotations_and_no_password_is_shared():
    secrets = [bytes([number]) * 32 for number in range(3)]

    async def scene(teams: Teams):
        image = await held(teams)
        for materials in [1, 0], [1], [2, 1], [2]:
            for name in "abc":
                await teams.stop(name)
            for name in "abc":
                await teams.start(name, secret=ClusterSecret(*(secrets[each] for each in materials)))
        await teams.start("new", secret=ClusterSecret(secrets[2]))
        teams.registry.trouble = "errors"
        assert await teams.pull("new", image, RED)
        assert not await teams.pull("b", image, BLUE)
        agent = teams.nodes["new"].agent
        shared = b"".join(key for group in agent.node.groups() for key in agent.node.keys_in_group(group))
        stored = agent.settings.epoch_file.with_name("epoch.grants").read_bytes()
        assert not [each for each in (password_of(RED), RED[6:].encode()) if each in shared + stored]

    play(scene, secret=ClusterSecret(secrets[0]))


@pytest.mark.parametrize(
    ("style", "reader", "is_served"), [("tokens", RED, True), ("hides", RED, True), ("hides", BLUE, False)]
)
def test_a_deleted_image_stays_available_to_clients_that_see_its_repository(style, reader, is_served):
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.objects["red/app"].clear()
        assert await teams.pull("b", image, reader) is is_served

    play(scene, style)


def test_only_the_agents_own_key_needs_no_grant():
    async def scene(teams: Teams):
        image = await held(teams)
        node = teams.nodes["b"]
        path = f"/v2/red/app/blobs/{Digest.of(LAYER)}?ns={CORP}"
        keys = {"": 401, "a guess": 401, teams.nodes["a"].sources.access.clients.own_key: 401}
        for key, status in (keys | {node.sources.access.clients.own_key: 200}).items():
            response = await node.get(path, {"User-Agent": OWN_CLIENT, OWN_KEY_HEADER: key})
            await response.read()
            assert response.status == status
        with pytest.raises(NotFoundError):
            await node.sources.pull.open(Request(image.repository, Kind.BLOB, Digest.of(LAYER)))

    play(scene)


@pytest.mark.parametrize(("identity", "is_covered"), [(RED, True), (BLUE, False)])
def test_what_the_nodes_identity_may_pull_is_open_only_in_an_outage(identity, is_covered):
    async def scene(teams: Teams):
        for name in "ab":
            await teams.start(name, identity=Identity(identity))
        image = await held(teams)
        assert not await teams.pull("b", image, None)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, basic_header("red", "a new password")) is is_covered

    play(scene, "basic", "")


@pytest.mark.parametrize(("trouble", "is_served"), [("", False), ("tokens fail", False), ("refuses", True)])
def test_unreachable_open_serves_anonymous_clients_only_while_the_registry_does_not_answer(trouble, is_served):
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.trouble = trouble
        assert await teams.pull("b", image, None) is is_served

    play(scene, registries=f"{CORP}=https://{CORP},unreachable=open")


@both_logins
def test_refused_keep_serves_only_a_password_that_has_worked(style):
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.readers = {}
        assert any([await teams.pull("b", image, RED, by_tag=True) for _ in range(3)])
        assert not any([await teams.pull("c", image, login, by_tag=True) for login in [None, BLUE] * 3])

    play(scene, style, registries=f"{CORP}=https://{CORP},refused=keep")


@pytest.mark.parametrize("rule", ["", ",refused=keep"])
def test_only_refused_keep_lifts_harbors_block_and_only_for_a_password_that_has_worked(rule):
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.blocked[str(image.digest)] = 412
        assert await teams.pull("b", image, RED) == bool(rule)
        teams.registry.readers["red/app"].add(BLUE)
        assert not any([await teams.pull("c", image, login) for login in (None, BLUE)])

    play(scene, registries=f"{CORP}=https://{CORP}{rule}")


@pytest.mark.parametrize(("login", "wait_s"), [(RED, 0), (None, 0), (RED, 700), (None, 700)])
def test_keep_also_works_if_it_is_set_soon_after_the_refusal(login, wait_s, monkeypatch):
    monkeypatch.setattr("mirror.p2p.cluster.grants.TAKE_BACK_S", 600)

    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", b"layer", readers=[login])
        assert await teams.pull("a", image, login, by_tag=True)
        teams.registry.readers["red/app"] = {BLUE}
        assert not await teams.pull("b", image, login, by_tag=True)
        await asyncio.sleep(wait_s)
        teams.nodes["b"].set_policy(Policy({CORP: RegistryPolicy(refused=Refused.KEEP)}))
        assert any([await teams.pull("b", image, login) for _ in range(3)]) is (wait_s == 0)
        if login:
            assert not await teams.pull("b", image, None)

    play(scene)


@pytest.mark.parametrize("login", [None, BLUE])
def test_a_blob_that_is_served_under_any_name_admits_to_no_other(login):
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", b"base", LAYER, readers=[RED])
        assert await teams.pull("a", image, RED)
        await asyncio.sleep(CHALLENGE_S)
        teams.registry.serve_to_anybody(b"base")
        client = teams.client("a", login)
        client.header = login
        assert await client.get(image.repository, "blobs", Digest.of(b"base"))
        assert await client.get(image.repository, "blobs", Digest.of(LAYER)) is None

    play(scene, "basic", "a")


@pytest.mark.parametrize("tags", [(), ("1",)])
@pytest.mark.parametrize("login", [None, BLUE])
def test_a_list_of_tags_opens_no_hidden_repository(tags, login):
    async def scene(teams: Teams):
        teams.registry.list_to_anybody(*tags)
        image = await held(teams)
        assert image.repository not in teams.nodes["b"].sources.access.open
        assert not await teams.pull("b", image, login)

    play(scene, "hides", "ab")


def test_a_deleted_image_is_served_to_a_new_password_that_can_pull_another():
    async def scene(teams: Teams):
        image = await held(teams, readers=(RED, BLUE))
        teams.registry.objects["red/app"].clear()
        teams.registry.push("red/app:2", b"new")
        assert await teams.pull("b", image, BLUE)

    play(scene, "hides", "ab")


@pytest.mark.parametrize("status", [405, 429, 503])
def test_a_list_of_tags_without_an_answer_revokes_nothing(status):
    async def scene(teams: Teams):
        image = await held(teams)
        teams.registry.objects["red/app"].clear()
        teams.registry.fail("/tags/list", status)
        assert not await teams.pull("b", image, RED)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, RED)

    play(scene, "tokens", "ab")


def test_a_deleted_image_is_judged_by_the_mirror_that_lists_its_repository():
    async def scene(teams: Teams):
        image = await held(teams, readers=(None,))
        upstream = teams.nodes["a"].sources.upstream
        request = Request(image.repository, Kind.MANIFEST, image.digest)
        cache = replace(upstream.route(request)[-1], url="https://cache.test")
        upstream._registries.route = lambda _request: [cache]
        asked = set()

        async def exchange(method, server, endpoint, path, headers):
            asked.add(endpoint.url)
            return await teams.registry.exchange(method, server, endpoint, path, headers)

        upstream.sender.exchange = exchange
        missing = Evidence(asker=Asker.PASSWORD, status=404, is_linked=True, has_grant=True)
        assert (await Inquiry(upstream, request).conclude(missing)).fact is Fact.DELETED
        assert asked == {cache.url}

    play(scene, "basic", "a")


@pytest.mark.parametrize(("status", "is_covered"), [(404, True), (403, False)])
def test_only_a_denial_ends_the_cover_of_the_nodes_identity(status, is_covered, monkeypatch):
    monkeypatch.setattr("mirror.pull.access.stored.STORED_S", 0)

    async def scene(teams: Teams):
        for name in "ab":
            await teams.start(name, identity=Identity(RED))
        image = await held(teams)
        teams.registry.fail(f"/manifests/{image.digest}", status)
        await asyncio.sleep(2 * RETRY_S)
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, basic_header("red", "a new password")) is is_covered

    play(scene, "basic", "")


@pytest.mark.parametrize("user", ["AWS", "gitlab-ci-token"])
def test_short_lived_passwords_have_cover_and_push_out_no_lasting_password(user, monkeypatch):
    monkeypatch.setattr("mirror.p2p.cluster.grant_table.CLIENTS_MAX", 5)
    tokens = [basic_header(user, str(number)) for number in range(4)]

    async def scene(teams: Teams):
        image = await held(teams, readers=(RED, *tokens))
        for token in tokens:
            assert await teams.pull("a", image, token)
        teams.registry.trouble = "errors"
        assert [await teams.pull("b", image, each) for each in (RED, tokens[0], tokens[-1])] == [True, False, True]

    play(scene, "basic", "ab")


@pytest.mark.parametrize("login", [None, RED])
def test_a_registry_that_has_lost_its_storage_and_still_lists_tags_revokes_nothing(login):
    async def scene(teams: Teams):
        teams.registry.has_claims = True
        image = teams.registry.push("red/app:1", LAYER, readers=[login])
        assert await teams.pull("a", image, login, by_tag=True)
        teams.registry.list_to_anybody(image.tag)
        teams.registry.objects["red/app"].clear()
        assert await teams.pull("b", image, login)
        teams.registry.trouble = "errors"
        assert await teams.pull("c", image, login)

    play(scene)


@pytest.mark.parametrize("has_claims", [False, True])
def test_a_list_of_tags_keeps_no_revoked_password_in_a_repository_that_is_hidden_from_it(has_claims):
    async def scene(teams: Teams):
        teams.registry.has_claims = has_claims
        image = await held(teams)
        teams.registry.list_to_anybody(image.tag)
        teams.registry.readers |= {"red/app": {BLUE}, "red/other": {RED}}
        assert not await teams.pull("b", image, RED)
        teams.registry.trouble = "errors"
        assert not await teams.pull("c", image, RED)

    play(scene, "hides")


@pytest.mark.parametrize("login", [None, RED])
def test_a_new_tag_outlasts_a_brief_failure_of_its_registry(login):
    async def scene(teams: Teams):
        assert await teams.pull("a", teams.registry.push("red/app:1", LAYER, readers=[login]), login, by_tag=True)
        image = teams.registry.push("red/app:2", b"new")
        teams.registry.trouble = "errors"
        asyncio.get_running_loop().call_later(0.5, setattr, teams.registry, "trouble", "")
        assert await teams.pull("a", image, login, by_tag=True)

    play(scene, "basic", "a")


def test_an_agent_learns_passwords_again_once_it_reaches_the_token_server():
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", LAYER, readers=[RED])
        sender = teams.nodes["a"].sources.upstream.sender

        async def behind_a_firewall(method, server, endpoint, path, headers):
            if "/token" in endpoint.url:
                raise OutageError(f"{server} does not answer")
            return await teams.registry.exchange(method, server, endpoint, path, headers)

        sender.exchange = behind_a_firewall
        assert any([await teams.pull("a", image, RED) for _ in range(2)])
        sender.exchange = teams.registry.exchange
        assert all([await teams.pull("a", image, RED) for _ in range(2)])
        teams.registry.trouble = "errors"
        assert await teams.pull("b", image, RED)

    play(scene, names="ab")
