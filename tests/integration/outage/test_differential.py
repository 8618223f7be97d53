"""Seeded stories of registry trouble, in which a runtime without the mirror and one with it pull the same moving tag.

Both meet the same trouble. If the direct pull works, the pull through the mirror gives the same image. In a lasting
outage it works, if the image's previous pull did and the agents have seen who may pull it. A failure names its seed,
which is the test's parameter.
These stories compare single attempts, also behind caches. `test_pods.py` compares pods.
"""

import asyncio
import json
import random
import re
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass

import pytest
from aiohttp import web

from mirror.pull.policy import TAG_MOMENT_S
from tests.integration.agents import SECRET
from tests.integration.install.machines import SKVALLER
from tests.integration.ordinary import NO_MIRROR, ordinary_cluster
from tests.lab import PullError
from tests.lab.docker import CONTAINERD_STORE, docker_host
from tests.lab.failing_server import fail
from tests.lab.hosted_registry import LOGIN, HostedRegistry
from tests.lab.process import CommandError
from tests.waiting import until

BLOCKED = "blocked.test"
"""A registry that no node reaches. containerd has the hosted registry as its cache."""
ROUTES = {
    "registry": "registry.test/team/app:v1",
    "open cache": f"{BLOCKED}/open/app:v1",
    "cache with the runtime's login": f"{BLOCKED}/runtime/app:v1",
    "cache with the agent's login too": f"{BLOCKED}/agent/app:v1",
}
PRIVATE = ("runtime/app", "agent/app")
UNCOVERED = ROUTES["cache with the runtime's login"]
"""The agents never see that login, so in an outage they cannot tell who may have the image."""

QUICK = ([], [429], [429] * 4, [503], [500, 503], ["eof"], [1.5])
SLOW = ([8.0], [429, 6.0])
"""What the requests of one runtime meet, one after the other: a status, a closed connection, or a delay in seconds."""
QUICK_OUTAGES, SLOW_OUTAGES = ("refused", 503, 429), ("hang",)


@dataclass
class Step:
    """The tag moves, and both sides pull it. They meet `troubles` at the `place`, or a lasting `outage`."""

    name: str
    place: str = "tag"
    troubles: tuple = ()
    outage: str | int | None = None


def story(seed: int, names: list[str], rounds: int, *, is_quick: bool) -> list[Step]:
    """In each round every name meets single troubles, and one name a lasting outage."""
    dice, steps = random.Random(seed), []
    for _ in range(rounds):
        for name in dice.sample(names, len(names)):
            troubles = dice.choice(QUICK if is_quick else QUICK + SLOW)
            steps.append(Step(name, dice.choice(("tag", "tag", "tag", "token")), tuple(troubles)))
        outage = dice.choice(QUICK_OUTAGES if is_quick else QUICK_OUTAGES + SLOW_OUTAGES)
        steps.append(Step(dice.choice(names), outage=outage))
    return steps


class Trouble:
    """Lets each node's requests to a registry meet a step's troubles. Private repositories answer 401, as in Harbor."""

    def __init__(self, registry: HostedRegistry) -> None:
        self._registry = registry
        self._step, self._met = Step(""), {}
        self._serve_api, self._serve_token = registry.front.handle, registry.tokens.handle
        registry.front.handle, registry.tokens.handle = self._api, self._token
        for repository in PRIVATE:
            registry.hide(repository)

    def during(self, step: Step):
        self._step, self._met = step, {}
        return self._registry.front.failing(step.outage) if step.outage else nullcontext()

    async def _api(self, request, served):
        is_tag = request.path.endswith("/manifests/v1") and "Authorization" in request.headers
        if is_tag and (failure := await self._meet("tag", request)) is not None:
            return failure
        response = await self._serve_api(request, served)
        if response.status == 404 and any(each in request.path for each in PRIVATE):
            return self._registry._challenge(request, "insufficient_scope")
        return response

    async def _token(self, request, served):
        failure = await self._meet("token", request)
        return await self._serve_token(request, served) if failure is None else failure

    async def _meet(self, place: str, request) -> web.Response | None:
        left = self._met.setdefault(request.remote, list(self._step.troubles))
        if place != self._step.place or not left:
            return None
        trouble = left.pop(0)
        return await (asyncio.sleep(trouble) if isinstance(trouble, float) else fail(request, trouble))


async def compare(registry: HostedRegistry, steps: list[Step], direct, mirrored, seed: int) -> None:
    """Play a story. `direct` and each of `mirrored` pull a name, and return its image's ID or the error."""
    trouble, dice, held, compared = Trouble(registry), random.Random(seed), {}, 0
    names = list(dict.fromkeys(step.name for step in steps))
    for name in names:
        await registry.publish(name.partition("/")[2], [1000])
        held[name] = await mirrored[0](name)
        assert isinstance(held[name], str), held[name]
    for number, step in enumerate(steps):
        await asyncio.gather(registry.publish(step.name.partition("/")[2], [1000]), asyncio.sleep(1.1 * TAG_MOMENT_S))
        async with trouble.during(step):
            # A direct pull from a server that hangs would never end.
            pulls = (asyncio.sleep(0) if step.outage else direct(step.name), dice.choice(mirrored)(step.name))
            expected, got = await asyncio.gather(*pulls)
        if step.outage and step.name == UNCOVERED:
            assert not isinstance(got, str), f"seed {seed}, step {number}: {step}"
        elif step.outage and isinstance(held[step.name], str):
            assert got == held[step.name], f"seed {seed}, step {number}: {step}"
        elif isinstance(expected, str):
            assert got == expected != held[step.name], f"seed {seed}, step {number}: {step}"
            compared += 1
        held[step.name] = got
    assert compared, f"seed {seed} compares nothing"


def pulls_on(node):
    async def pull(name: str):
        try:
            await node.pull(name)
        except PullError as error:
            return error
        return (await node.images())[name]

    return pull


@asynccontextmanager
async def cluster_behind_a_cache(lab):
    """Two nodes with agents and one without. Every containerd has the cache's login, and the agents have it in part."""
    logins = lab.directory / "cache-logins.json"
    async with ordinary_cluster(lab, nodes=0, extra=("--cache-auth-file", logins)) as cluster:
        registry, connect = cluster.registry, cluster.registry.connect
        cache, tokens = (each.url.removeprefix("https://") for each in (registry.front, registry.tokens))
        login = dict(zip(("username", "password"), LOGIN, strict=True))
        logins.write_text(json.dumps({"auths": {f"{cache}/agent": login, f"{tokens}/agent": login}}))

        async def connect_through_cache(node) -> None:
            await connect(node)
            (node.certs_d / BLOCKED).mkdir()
            hosts = f'server = "http://127.0.0.1:1"\n[host."{registry.url}"]\ncapabilities = ["pull", "resolve"]\n'
            (node.certs_d / BLOCKED / "hosts.toml").write_text(hosts)

        async def log_in(node) -> None:
            with (node.directory / "config.toml").open("a") as config:
                config.write(f'[plugins."io.containerd.grpc.v1.cri".registry.configs."{cache}".auth]\n')
                config.write(f'username = "{LOGIN[0]}"\npassword = "{LOGIN[1]}"\n')
            await node.containerd.restart()
            await node.ready()

        registry.connect = connect_through_cache
        await cluster.add_nodes(side=NO_MIRROR)
        await cluster.add_nodes(2)
        await asyncio.gather(*map(log_in, cluster.nodes))
        yield cluster


LONG = (pytest.mark.release, pytest.mark.both_containerds, pytest.mark.timeout(900))


@pytest.mark.parametrize(("seed", "rounds"), [(0, 1), *(pytest.param(seed, 6, marks=LONG) for seed in (1, 2, 3))])
async def test_containerd_gets_the_same_image_with_and_without_caches_and_logins(lab, seed, rounds):
    async with cluster_behind_a_cache(lab) as cluster:
        # This comes first, because trouble at the token server pauses the agents' login for a while.
        image = await cluster.registry.publish("agent/large:v1", [2_000_000])
        cluster.registry.hide("agent/large")
        await asyncio.gather(*(agent.node.pull(f"{BLOCKED}/agent/large:v1") for agent in cluster.agents))
        assert cluster.registry.copies(image) <= 1.05, "the agents' login makes a rollout cost one copy"

        direct, *mirrored = map(pulls_on, cluster.nodes)
        steps = story(seed, list(ROUTES.values()), rounds, is_quick=rounds == 1)
        await compare(cluster.registry, steps, direct, mirrored, seed)

        agent = cluster.agents[0]
        await cluster.registry.publish("runtime/app:v1", [1000])  # layers that a peer has would not bypass the mirror
        await agent.node.pull(ROUTES["cache with the runtime's login"])

        async def status_names_the_cache() -> bool:
            return "the agent has no credentials for" in await agent.command("status")

        if rounds > 1:  # a bypass is reported only after some seconds
            await until(status_names_the_cache)
            assert agent.process.log().count("the agent has no credentials for") == 1


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [4])
async def test_docker_gets_the_same_image(lab, seed):
    async with HostedRegistry.open(lab) as registry, AsyncExitStack() as stack:
        machines = [
            await stack.enter_async_context(docker_host(node, CONTAINERD_STORE, trusts=registry.ca_file))
            for node in await lab.add_machines(2)
        ]
        machines[1].path("/tmp/secret").write_bytes(SECRET)
        await machines[1].run(f"{SKVALLER} install --reload-docker --secret-file /tmp/secret")

        def pulls_with(machine):
            async def pull(name: str):
                try:
                    return re.findall(r"Digest: (\S+)", await machine.run(f"docker pull {name}"))[0]
                except CommandError as error:
                    return error

            return pull

        names = [f"{registry.url.removeprefix('https://')}/team/{app}:v1" for app in "ab"]
        steps = story(seed, names, 5, is_quick=False)
        await compare(registry, steps, pulls_with(machines[0]), [pulls_with(machines[1])], seed)
