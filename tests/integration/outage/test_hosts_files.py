"""With any hosts.toml, a node with an agent gets the image that containerd alone gets, or in an outage the last one.

A node without an agent is the judge. Several pods pull a moving tag at once, as with `imagePullPolicy: Always`. Then
some or all hosts go down. A failure prints the file, whose number and seed repeat it.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from urllib.parse import quote

import pytest

from mirror.admin.coverage.verdict import exit_code
from mirror.pull.policy import TAG_MOMENT_S
from tests.integration.agents import ROUTER_PORT, Agent, all_joined
from tests.integration.outage import hosts_files
from tests.integration.outage.hosts_files import KINDS, OPEN, SERVING, SKIPPED, HostsFile, Servers, draw
from tests.lab import PullError
from tests.waiting import until

AT_ONCE = 8
ATTEMPTS = 4
"""In an outage, the agent lets the runtime fail up to twice, and may not have its verdict in time for the third."""
BACKOFF_S = 3.0
"""Shorter than the kubelet's, but too long for a pod's next pull secret."""


class Site:
    """The `judge`, and three nodes with agents that see nothing of their node's `etc`."""

    async def open(self, lab, stack: AsyncExitStack, files: list[HostsFile]) -> None:
        self.servers, self.faults = Servers(lab.gateway), []
        (hidden := lab.directory / "etc").mkdir()
        self.servers.private.cert_pem.write_to_path(hidden / "ca.pem")
        self.servers.public.cert_pem.write_to_path(trusted := lab.directory / "trusted.pem")
        for file in files:
            await self.servers.start(file, hidden / "ca.pem")
            for server in file.servers:
                stack.push_async_callback(server.stop)
        self.judge, *nodes = await lab.add_machines(4)
        for node in (self.judge, *nodes):
            node.environment["SSL_CERT_FILE"] = str(trusted)
            await node.run(*f"iptables --wait -A OUTPUT -p tcp --dport {hosts_files.SILENT_PORT} -j DROP".split())
            for file in files:
                self._configure(node, file)
            await node.start()
        within = ("unshare", "--mount", "sh", "-c", f'mount -t tmpfs none {hidden} && exec "$@"', "sh")
        seed = f"{nodes[0].address}:{ROUTER_PORT}"
        self.agents = [Agent(node, seed, (), ("--registries-dir", node.certs_d), within=within) for node in nodes]
        for agent in self.agents:
            await agent.configure_containerd()
        await asyncio.gather(*(agent.start() for agent in self.agents))
        await all_joined(self.agents)

    def _configure(self, node, file: HostsFile) -> None:
        (directory := node.certs_d / file.name.partition("/")[0]).mkdir()
        (directory / "hosts.toml").write_text(file.text)
        # With a login in its configuration, containerd 2 pulls without the transfer service.
        for host in (each for each in file.hosts if each.kind == "node login"):
            table = f'[plugins."io.containerd.grpc.v1.cri".registry.configs."{self.servers.address}:{host.port}".auth]'
            with (node.directory / "config.toml").open("a") as config:
                config.write('{}\nusername = "{}"\npassword = "{}"\n'.format(table, *hosts_files.NODE_LOGIN))

    async def pull(self, node, file: HostsFile, *, after_s: float = 0.0, has_secret: bool = True) -> str | None:
        """Pull as a pod does, and return the image's ID, or None if the pull fails."""
        await asyncio.sleep(after_s)
        with suppress(PullError):
            await node.pull(file.name, auth=hosts_files.PULL_SECRET if has_secret and file.has("pull secret") else None)
            return (await node.images())[file.name]
        return None

    async def move_tag(self, file: HostsFile) -> str | None:
        """Move the tag on every host, and return the judge's image."""
        for host in file.places:
            host.builds += 1
        await asyncio.sleep(1.1 * TAG_MOMENT_S)
        return await self.pull(self.judge, file)

    async def roll_out(self, file: HostsFile, pods: int) -> str | None:
        """Move the tag, and check that all pods on two nodes get the judge's image."""
        if expected := await self.move_tag(file):
            nodes = [agent.node for agent in self.agents[:2]]
            pulls = (self.pull(node, file, after_s=0.6 * pod) for node in nodes for pod in range(pods))
            assert set(await asyncio.gather(*pulls)) == {expected}, "the hosts work as before"
        return expected

    async def play(self, file: HostsFile) -> bool:
        """Play a file's story, and return whether containerd alone can use the file."""
        if not await self.roll_out(file, pods=1):
            return False
        for host in file.hosts:
            host.delay_s = file.dice.choice([0, 0, 1.5])
        last = await self.roll_out(file, pods=3)
        checker, new = self.agents[1:]
        digest = next(name for name, each in (await self.judge.images()).items() if each == last and "@" in name)

        async def is_covered() -> bool:
            report = await new.ask(f"running?images={quote(file.name)}")
            return exit_code(report) == 0 and digest.endswith(report["images"][0]["digest"])

        await until(is_covered)
        is_plain = all(each.kind in (*OPEN, *SKIPPED) and each.kind != "token" for each in file.places)
        warnings = str((await checker.ask("node"))["bypasses"])
        assert not (is_plain and any(f":{each.port}" in warnings for each in file.places)), warnings

        serving, is_total = [each for each in file.places if each.kind in SERVING], file.dice.random() < 0.6
        await self.servers.take_down(file, [each for each in serving if is_total or file.dice.random() < 0.5])
        if expected := await self.move_tag(file):
            assert await self.pull(new.node, file) == expected, "some hosts are down"
            return True
        # As a new pod's sandbox does since containerd 2.1, take a lease that never ends.
        await new.node.ctr("leases", "create", "--id", f"sandbox-{file.number}", "--expires", "0")
        for attempt in range(1 if is_plain else ATTEMPTS):
            if got := await self.pull(new.node, file, after_s=BACKOFF_S * attempt):
                break
        assert got == last, "all hosts are down"
        return True


@asynccontextmanager
async def site_with(lab, files: list[HostsFile]):
    async with AsyncExitStack() as stack:
        await (site := Site()).open(lab, stack, files)
        yield site


async def compare(lab, seed: int, files: list[HostsFile]) -> int:
    """Play all stories, and return how many files containerd alone can use."""
    async with site_with(lab, files) as site:
        limit = asyncio.Semaphore(AT_ONCE)

        async def play(file: HostsFile):
            async with limit:
                return await site.play(file)

        results = await asyncio.gather(*map(play, files), return_exceptions=True)
    faults = [
        f"seed {seed}, file {file.number}: {result!r}\n{file.places}\n{file.text}"
        for file, result in zip(files, results, strict=True)
        if isinstance(result, BaseException)
    ]
    assert not faults, "\n".join(faults)
    return sum(results)


async def test_closed_mirrors_and_projects_give_the_judges_image(lab):
    files = [
        draw(0, 0, given=("own", "own"), layout="projects"),
        draw(0, 1, given=("403", "wrong name")),
        draw(0, 2, given=("basic",)),
        draw(0, 3, given=("unknown CA", "silent")),
        draw(0, 4, given=("node CA",), layout="blocked"),
        *(draw(0, number, [each for each in KINDS if each != "node login"]) for number in range(5, 8)),
    ]
    assert await compare(lab, 0, files) >= 5


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [1, 2, 3, 4])
async def test_random_files_give_the_judges_image(lab, seed):
    kinds = [each for each in KINDS if each != "node login" or seed % 2 == 0]
    assert await compare(lab, seed, [draw(seed, number, kinds) for number in range(48)]) >= 24


@pytest.mark.parametrize("delay_s", [1.5, pytest.param(28.0, marks=pytest.mark.release)])
@pytest.mark.parametrize("kind", ["node CA", pytest.param("node login", marks=pytest.mark.release)])
async def test_a_cache_that_works_only_for_the_runtime_gives_no_older_image(lab, kind, delay_s):
    # The second registry's error hides the cache's answer to the runtime's probe.
    files = [draw(0, 0, given=(kind,), layout="blocked"), draw(0, 1, given=(kind,)), draw(0, 2, given=("pull secret",))]
    files[1].registry.is_down = files[2].registry.is_down = True
    async with site_with(lab, files) as site:
        node = site.agents[0].node

        async def play(file: HostsFile) -> None:
            [cache] = file.hosts
            old = await site.roll_out(file, pods=1)
            assert await site.pull(node, file, after_s=2) == old, "the unchanged image needs no download"
            if cache.kind == "pull secret":
                assert not await site.pull(node, file, has_secret=False), "this failure says nothing about the next pod"
                await asyncio.sleep(BACKOFF_S)
            else:
                cache.delay_s = delay_s
            assert (latest := await site.roll_out(file, pods=4)) not in {old, None}
            if file.registry.kind == "refused":
                cache.is_down, cache.delay_s = True, 0
                # Behind a login, the agent itself sees that the cache is down, which is an ordinary outage.
                assert await site.pull(node, file) == (latest if kind == "node login" else None)
                cache.is_down = False
                await asyncio.sleep(BACKOFF_S)
                assert await site.roll_out(file, pods=1), "a short failure is no outage"

        await asyncio.gather(*map(play, files))
