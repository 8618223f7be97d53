"""One part of a registry fails, for everyone or only for agents, on the ordinary cluster.

If a direct pull works, the mirror gives the same digest. If it fails and a node has the image, the first pull works;
if the token server fails, the second one does.
"""

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import product

import pytest

from mirror.pull.policy import TAG_MOMENT_S
from mirror.upstream.health import WAIT_S
from tests.integration.ordinary import NO_MIRROR, ordinary_cluster
from tests.lab import PullError
from tests.lab.failing_server import FAILURES
from tests.lab.hosted_registry import LOGIN
from tests.waiting import until

pytestmark = pytest.mark.both_containerds
DOCKER_29 = "docker/29.7.2 os/linux containerd-client/2.3.4 storage-driver/overlayfs"


class Scenes:
    """The `holder` has the image, and the node of the `agent` pulls it."""

    def __init__(self, cluster) -> None:
        self.registry = cluster.registry
        self.holder, self.agent = cluster.agents
        self.direct = cluster.nodes[-1]

    async def publish(self) -> None:
        self.image = await self.registry.publish("team/app:v1", [10_000])

    async def share(self) -> None:
        await self.holder.pull(self.image)
        await asyncio.sleep(TAG_MOMENT_S)

    async def pull(self, **options) -> None:
        node = self.agent.node
        await node.pull(self.image.name, **options)
        assert self.image.pinned in await node.images(), self.agent.process.log()[-3000:]
        await node.remove(self.image.name)

    async def pull_twice(self) -> None:
        """The agent tests a token server only now and then, so the first pull of its outage may fail."""
        with suppress(PullError, TimeoutError):
            await asyncio.wait_for(self.agent.node.pull(self.image.name), WAIT_S + 5)
        await asyncio.sleep(1.1 * TAG_MOMENT_S)
        await self.pull()

    async def look_for_signatures(self, client: str) -> list[str]:
        """The statuses of the requests that Docker 29 sends for an attestation: the list, and the tag in its place."""
        curl = ("curl", "--silent", "--output", "/dev/null", "--write-out", "%{http_code}", "--user-agent", client)
        paths = (f"referrers/sha256:{'0' * 64}", f"manifests/sha256-{'0' * 64}")
        urls = (f"http://127.0.0.1:29990/v2/team/app/{path}?ns={self.registry.name}" for path in paths)
        return [await self.agent.node.run(*curl, url) for url in urls]

    async def holder_reports_the_outage(self, *, expected: bool = True) -> bool:
        report = f"{self.agent.node.name} reports that {self.registry.name} is down"
        return (report in await self.holder.command("status")) is expected

    async def recover(self) -> None:
        async def is_up() -> bool:
            await self.pull()
            return "skvaller_registries_cut_off 0" in await self.agent.fetch("metrics")

        await until(is_up)
        await self.share()

    async def fails_everyone(self, part: str, failure: str) -> None:
        async def pull_directly() -> None:
            with pytest.raises((PullError, TimeoutError)):
                await asyncio.wait_for(self.direct.pull(self.image.name), 5)

        async with getattr(self.registry, part).failing(failure):
            await asyncio.gather(self.pull_twice() if part == "tokens" else self.pull(), pull_directly())
            await self.pull()
        await asyncio.sleep(TAG_MOMENT_S)
        await self.recover()

    async def fails_agents(self, part: str, failure: str) -> None:
        await self.publish()
        async with getattr(self.registry, part).failing(failure, agent_only=True):
            await self.pull()
        await self.recover()


@asynccontextmanager
async def scenes_in(lab):
    async with ordinary_cluster(lab) as cluster:
        await cluster.add_nodes(side=NO_MIRROR)
        scenes = Scenes(cluster)
        await scenes.publish()
        await scenes.share()
        yield scenes


async def test_only_what_fails_the_runtime_is_an_outage_and_a_refusal_needs_a_rule(lab):
    async with scenes_in(lab) as scenes:
        agent, registry = scenes.agent, scenes.registry
        for part, failure in (("tokens", 503), ("front", "certificate")):
            await scenes.fails_everyone(part, failure)
        assert "registry.test is down: the token server" in agent.process.log()
        assert "registry.test is up again" in agent.process.log()
        await scenes.fails_agents("tokens", "refused")
        await scenes.fails_agents("backend", "eof")

        assert await scenes.look_for_signatures(DOCKER_29) == ["401", "401"]
        async with registry.tokens.failing(503):
            await asyncio.sleep(1.1 * TAG_MOMENT_S)  # no token has followed those challenges
            assert await scenes.look_for_signatures(DOCKER_29) == ["401", "404"]
            # podman gets the index too, although no node holds its other platforms.
            await agent.node.run("curl", "--fail", "http://127.0.0.1:29990/v2/registry.test/team/app/manifests/v1")
        async with registry.front.failing("refused"):
            assert await scenes.look_for_signatures(DOCKER_29) == ["200", "404"]
            assert await scenes.look_for_signatures("cosign/v2") == ["503", "503"]
            await until(scenes.holder_reports_the_outage)
        await scenes.pull()
        await asyncio.sleep(TAG_MOMENT_S)
        await until(lambda: scenes.holder_reports_the_outage(expected=False))

        with pytest.raises(PullError):
            await scenes.pull(auth=(LOGIN[0], "wrong"))
        async with registry.backend.failing(401):
            with pytest.raises(PullError):
                await scenes.pull()
            assert 'refused = "keep"' not in agent.process.log()
            assert 'set refused = "keep"' in await agent.command("explain", scenes.image.name)
            with (agent.node.directory / "skvaller.toml").open("a") as rules:
                rules.write('\n[registries."registry.test"]\nrefused = "keep"\n')

            async def applies() -> bool:
                return 'because of refused = "keep"' in await agent.command("explain", scenes.image.name)

            await until(applies)
            await scenes.pull()
            assert 'because of refused = "keep"' in agent.process.log()
        async with registry.front.failing(403):
            await scenes.pull()


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("part", ["front", "tokens", "backend", "blobs"])
async def test_every_failure_of_a_part(lab, part):
    async with scenes_in(lab) as scenes:
        for failure, scene in product(FAILURES, (scenes.fails_everyone, scenes.fails_agents)):
            await scene(part, failure)
