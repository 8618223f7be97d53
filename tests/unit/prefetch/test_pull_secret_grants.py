"""The password in `prefetch_auth_file` gets its grants without a pod, from one node."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

from mirror.config.settings.settings import Settings
from mirror.p2p.cluster.keys import Use
from mirror.prefetch.login_files import LoginFiles
from mirror.prefetch.pull_secret_grants import PullSecretGrants
from mirror.upstream.challenge import basic_header
from mirror.upstream.endpoints import Endpoint, ExistingHosts, Registries
from tests.support.teams import BLUE, CORP, RED, Teams, play
from tests.unit.prefetch.passwords import NEW, count_passwords, name_of, starts_in_outage, stored


@asynccontextmanager
async def asking(teams, file, *images):
    """Run the task on all nodes, which all have the file and run these images."""
    tasks = []
    members = [SimpleNamespace(name=name) for name in teams.nodes]
    uses = SimpleNamespace(
        named=lambda: [Use(name_of(each), each.digest) for each in images],
        who=lambda _flag: [],
        advertisers=lambda _key: members,
    )
    for member, node in zip(members, teams.nodes.values(), strict=True):
        files = LoginFiles(lambda: Settings(prefetch_auth_file=file), node.agent.live.registries, lambda _: False)
        gossip = SimpleNamespace(me=member, members=list, groups=list, gauges=lambda: SimpleNamespace(owners_behind=0))
        grants = PullSecretGrants(gossip, uses, node.sources.listed, files, node.sources.passwords)
        tasks += map(asyncio.create_task, (grants.run(), files.watch(lambda _is_cured: None)))
    yield
    assert not any(each.done() for each in tasks)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


def test_the_password_gets_the_repositories_that_it_may_pull_from_and_so_does_the_next_one():
    async def scene(teams: Teams):
        own = await stored(teams, "red/app:1", BLUE, RED, NEW)
        other = await stored(teams, "blue/app:1", BLUE)
        async with asking(teams, teams.write_login("all", RED), own, other):
            await asyncio.sleep(120)
            assert [await starts_in_outage(teams, each, RED) for each in (own, other)] == [True, False]
            assert not await starts_in_outage(teams, own, NEW)
            teams.write_login("all", NEW)
            await asyncio.sleep(120)
            assert await starts_in_outage(teams, own, NEW)
            sent = count_passwords(teams)
            teams.write_login("all", wrong := basic_header("red", "mistyped"))
            await asyncio.sleep(600)
            assert sent[wrong] == 1

    play(scene)


def test_a_cache_without_an_entry_does_not_get_the_password():
    async def scene(teams: Teams):
        image = teams.registry.push("red/app:1", readers=[RED])
        hosts = Registries({}, {CORP: ExistingHosts(mirrors=(Endpoint("https://cache.test"),))})
        await teams.start("a", hosts=hosts)
        sent = count_passwords(teams)
        async with asking(teams, teams.write_login("all", RED), image):
            await asyncio.sleep(120)
        assert (bool(teams.registry.log), sent[RED]) == (True, 0)

    play(scene, "basic", names="")
