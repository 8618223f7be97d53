"""An object is served under the names that it belongs to, and under any name once it is known to be public."""

import asyncio

import pytest

from mirror.core.content.source import Request
from mirror.core.errors import NotFoundError
from mirror.core.oci import Digest, Kind, Repository
from mirror.p2p.cluster.grant_clients import ANYBODY
from mirror.p2p.transfers.single_flight import InFlight
from mirror.pull.policy import Authorize, Policy, RegistryPolicy
from tests.support.nodes import OPEN
from tests.support.teams import BLUE, CORP, EVIL, RED, Teams, play

DATA = b"a layer"
APP, OTHER, FORGED = Repository(CORP, "red/app"), Repository(CORP, "blue/app"), Repository(EVIL, "red/app")
PORTED = Repository(f"{CORP}:5000", "red/app")
NAMES = [APP, OTHER, FORGED, PORTED]


async def served(source, data=DATA) -> list[Repository]:
    """The names under which a source both describes and opens an object."""
    found = {"resolve": [], "open": []}
    for name in NAMES:
        for method, names in found.items():
            try:
                await getattr(source, method)(Request(name, Kind.BLOB, Digest.of(data)))
            except NotFoundError:
                continue
            names.append(name)
    assert found["resolve"] == found["open"]
    return found["open"]


def test_a_private_object_is_served_only_where_some_node_links_it():
    async def scene(teams: Teams):
        holder, other = teams.nodes.values()
        holder.hold(APP, DATA)
        assert await served(holder.sources.holdings) == [APP], "also before the links have been read"
        other.hold(OTHER, DATA)
        await asyncio.sleep(2)
        assert await served(holder.sources.holdings) == [APP, OTHER]
        await teams.stop("b")
        assert await served(holder.sources.holdings) == [APP]

    play(scene, names="ab")


def test_an_object_is_served_under_any_name_while_its_repository_is_public():
    async def scene(teams: Teams):
        node = teams.nodes["a"]
        node.hold(APP, DATA)
        node.agent.grants.allow(APP, [ANYBODY], 0.0)
        assert await served(node.sources.holdings) == NAMES
        node.agent.grants.refuse(APP, [ANYBODY])
        assert await served(node.sources.holdings) == [APP]

    play(scene, names="a")


@pytest.mark.parametrize(("opened", "names"), [(CORP, NAMES), (EVIL, [APP])])
def test_an_open_registry_opens_only_its_own_objects(opened, names):
    async def scene(teams: Teams):
        node = teams.nodes["a"]
        node.hold(APP, DATA)
        node.set_policy(Policy({opened: RegistryPolicy(authorize=Authorize.OPEN)}))
        assert await served(node.sources.holdings) == names

    play(scene, names="a")


@pytest.mark.parametrize(
    ("data", "policy", "names"), [(DATA, Policy(), []), (DATA, OPEN, NAMES), (b"{}", Policy(), NAMES)]
)
def test_an_object_without_origins_is_served_only_if_it_is_empty_or_all_is_open(data, policy, names):
    async def scene(teams: Teams):
        node = teams.nodes["a"]
        node.store.objects[Digest.of(data)] = data
        node.set_policy(policy)
        assert await served(node.sources.holdings, data) == names

    play(scene, names="a")


@pytest.mark.parametrize(("readers", "names"), [([RED], [APP]), ([None, RED], [APP, OTHER])])
def test_a_download_is_shared_with_another_repository_only_if_it_is_public(readers, names):
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", DATA, readers=readers)
        client = teams.client("a", RED)
        assert await client.get(APP, "manifests", image.tag, "HEAD")
        await asyncio.sleep(1)
        assert await client.get(APP, "blobs", Digest.of(DATA)) == DATA
        assert await served(InFlight(client.node.sources.transfers)) == names

    play(scene, names="a")


def test_referrers_are_listed_only_in_their_own_repository():
    async def scene(teams: Teams):
        node = teams.nodes["a"]
        referrers = {node.hold(APP, DATA): DATA}
        node.store.referring = lambda _subject: asyncio.sleep(0, referrers)
        listed = [await node.sources.holdings.referring(name, Digest.of(b"an image")) for name in (APP, OTHER)]
        assert listed == [referrers, {}]

    play(scene, names="a")


def test_two_teams_pull_the_same_new_layer_at_once():
    async def scene(teams: Teams):
        red = teams.registry.push("red/app:1", DATA, readers=[RED])
        blue = teams.registry.push("blue/app:1", DATA, readers=[BLUE])
        teams.registry.delay_s = 0.5
        began_at = asyncio.get_running_loop().time()
        pulls = zip("abca", [red, blue] * 2, [RED, BLUE] * 2, strict=True)
        assert all(await asyncio.gather(*(teams.client(name, login).pull(image) for name, image, login in pulls)))
        assert asyncio.get_running_loop().time() - began_at < 20 * teams.registry.delay_s

    play(scene)
