"""With any hosts.toml, a node with an agent does what containerd alone does, except in an outage.

A node without an agent is the judge. Several pods pull a moving tag at once, as with `imagePullPolicy: Always`. Then
the caches may refuse the image for a while, and at last some or all hosts go down. Three rules must hold:

1. If the judge gets an image, a node with an agent gets the same.
2. If the judge is refused by a host that works, a node with an agent gets no image by that tag, at any attempt.
3. If the check was green and the hosts are down, a node with an agent gets the last known image.

A failure prints the file, whose number and seed repeat it.
"""

import asyncio
import json
import re
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from urllib.parse import quote

import pytest

from mirror.admin.coverage.verdict import exit_code
from mirror.pull.policy import TAG_MOMENT_S
from mirror.upstream.challenge import basic_header
from tests.integration.agents import ROOT, ROUTER_PORT, Agent, all_joined
from tests.integration.outage import hosts_files
from tests.integration.outage.hosts_files import (
    CLOSED,
    KINDS,
    OPEN,
    REFUSING,
    RUNTIME_ONLY,
    SECRETS,
    SERVING,
    SKIPPED,
    HostsFile,
    Servers,
    draw,
)
from tests.lab import PullError
from tests.lifecycle import versions
from tests.waiting import until

AT_ONCE = 8
UNCHECKED = ("silent", "429")
PAUSES_S = (0.0, 3.0, 6.0)
"""Before each of a pod's attempts. They are shorter than the kubelet's, but too long for a pod's next pull secret."""


class Site:
    """The `judge`, and three nodes with agents that see nothing of their node's `etc`."""

    async def open(self, lab, stack: AsyncExitStack, files: list[HostsFile], code) -> None:
        self.servers, self.judged = Servers(lab.gateway), Counter()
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
            for port in (hosts_files.SILENT_PORT, *(each.registry.port for each in files if each.has("dropped"))):
                await node.run(*f"iptables --wait -A OUTPUT -p tcp --dport {port} -j DROP".split())
            for file in files:
                self._configure(node, file)
            await node.start()
        self._within = ("unshare", "--mount", "sh", "-c", f'mount -t tmpfs none {hidden} && exec "$@"', "sh")
        self._seed, self._code = f"{nodes[0].address}:{ROUTER_PORT}", code
        self.agents = [self._agent(node) for node in nodes]
        for agent in self.agents:
            await agent.configure_containerd()
        await asyncio.gather(*(agent.start() for agent in self.agents))
        await all_joined(self.agents)

    def _agent(self, node, *flags) -> Agent:
        return Agent(node, self._seed, (), ("--registries-dir", node.certs_d, *flags), self._code, self._within)

    async def restart(self, number: int, *flags) -> None:
        await self.agents[number].process.stop()
        self.agents[number] = self._agent(self.agents[number].node, *flags)
        await self.agents[number].start()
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
            await node.pull(file.name, auth=hosts_files.PULL_SECRET if has_secret and file.has(*SECRETS) else None)
            return (await node.images())[file.name]
        return None

    async def start_pod(self, node, file: HostsFile, attempts: int = len(PAUSES_S)) -> str | None:
        """Pull until that works, as a kubelet does."""
        for pause_s in PAUSES_S[:attempts]:
            if got := await self.pull(node, file, after_s=pause_s):
                return got
        return None

    async def check(self, agent: Agent, file: HostsFile, image: str = "") -> dict:
        """Return the outage check's `code` and its row, once the agent knows all about the `image`, if one is given."""
        names = [name for name, each in (await self.judge.images()).items() if each == image]

        async def ask() -> bool:
            report = await agent.ask(f"running?images={quote(file.name)}")
            row.update(report["images"][0], code=exit_code(report))
            is_known = row["holders"]["count"] and any(name.endswith(f"@{row['digest']}") for name in names)
            return not image or (is_known and (row["risk"] != "unchecked" or file.has(*UNCHECKED)))

        row = {}
        await until(ask)
        return row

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
            assert set(await asyncio.gather(*pulls)) == {expected}, "rule 1, while the hosts work"
            self.judged[1] += 1
        return expected

    async def play(self, file: HostsFile) -> bool:
        """Play a file's story, and return whether containerd alone can use the file."""
        if not await self.roll_out(file, pods=1):
            return False
        for host in file.hosts:
            host.delay_s = file.dice.choice([0, 0, 1.5])
        last = await self.roll_out(file, pods=3)
        row = await self.check(self.agents[2], file, last)
        is_plain = all(_is_plain(each) for each in file.places)
        assert not is_plain or row["code"] == 3 * file.has(*UNCHECKED), f"the check fails for nothing: {row}"
        warnings = str((await self.agents[1].ask("node"))["bypasses"])
        assert not (is_plain and any(f":{each.port}" in warnings for each in file.places)), warnings
        if file.refusal:
            last = await self.refuse(file) or last
            is_plain = False
        await self.take_down(file, last, attempts=1 if is_plain else len(PAUSES_S))
        return True

    async def refuse(self, file: HostsFile) -> str | None:
        """Let the hosts that work refuse a new build for a while. Return the judge's latest image, if it got one."""
        refuses_too = file.dice.random() < 0.3
        for host in file.places:
            if host.kind in SERVING and (host is not file.registry or refuses_too):
                host.refusal = file.refusal
        if not (latest := await self.roll_out(file, pods=1)):
            got = await asyncio.gather(*(self.start_pod(agent.node, file) for agent in self.agents[1:]))
            assert got == [None, None], "rule 2, on a node that has pulled and on one that has not"
            self.judged[2] += 1
        for host in file.places:
            host.refusal = ""
        if latest or file.dice.random() < 0.5:
            latest = await self.roll_out(file, pods=1)
            assert latest
            await self.check(self.agents[2], file, latest)
        return latest

    async def take_down(self, file: HostsFile, last: str, attempts: int) -> None:
        """Run the check on the node that has no image, and take some or all hosts down."""
        new = self.agents[2]
        row = await self.check(new, file)
        serving, is_total = [each for each in file.places if each.kind in SERVING], file.dice.random() < 0.6
        await self.servers.take_down(file, [each for each in serving if is_total or file.dice.random() < 0.5])
        if expected := await self.move_tag(file):
            assert await self.pull(new.node, file) == expected, "rule 1, while some hosts are down"
            self.judged[1] += 1
            return
        got = await self.start_pod(new.node, file, attempts if row["code"] == 0 else 2)
        assert got in {last, None}, "no older image"
        if file.has(*REFUSING):
            assert not got, "rule 2, behind a mirror that refuses every node"
            self.judged[2] += 1
        if row["code"] == 0:
            assert got, "rule 3"
            self.judged[3] += 1
        else:
            self.judged["not green, and covered" if got else "not green"] += 1


def _is_plain(host) -> bool:
    """Whether the agent can use or skip a host as the runtime does. A project alone never counts as closed."""
    is_skipped = host.kind in {*SKIPPED, *hosts_files.FIREWALLS} and not (host.path and host.kind in CLOSED)
    return is_skipped or (host.kind in OPEN and host.kind != "token")


@asynccontextmanager
async def site_with(lab, files: list[HostsFile], code=ROOT):
    async with AsyncExitStack() as stack:
        await (site := Site()).open(lab, stack, files, code)
        yield site


async def compare(lab, seed: int, files: list[HostsFile], code=ROOT) -> Counter:
    """Play all stories. Return how often each rule applied, and how many `files` containerd alone can use."""
    async with site_with(lab, files, code) as site:
        limit = asyncio.Semaphore(AT_ONCE)

        async def play(file: HostsFile):
            async with limit:
                return await site.play(file)

        results = await asyncio.gather(*map(play, files), return_exceptions=True)
        log = [line for agent in site.agents for line in agent.process.log().splitlines() if "last known" in line]
    faults = [
        f"seed {seed}, file {file.number}: {result!r}\n{file.refusal} {file.places}\n{file.text}"
        + "\n".join(line for line in log if file.name in line)
        for file, result in zip(files, results, strict=True)
        if isinstance(result, BaseException)
    ]
    judged = site.judged + Counter(files=results.count(True))
    assert not faults, "\n".join([str(judged), *faults])
    return judged


def refusing_files() -> list[HostsFile]:
    return [
        draw(0, 0, given=("token secret",), firewall="refused", refusal="expired"),
        draw(0, 1, given=("own",), firewall="dropped", refusal="403"),
        draw(0, 2, given=("token",), firewall="503", refusal="412"),
        draw(0, 3, given=("own",), layout="projects", firewall="refused", refusal="quarantine 423"),
    ]


async def test_refusals_closed_mirrors_and_projects_end_as_for_the_judge(lab):
    files = [
        *refusing_files(),
        draw(0, 4, given=("own",), firewall="refused", refusal="platform"),
        draw(0, 5, given=("own", "own"), layout="projects"),
        draw(0, 6, given=("403", "wrong name")),
        draw(0, 7, given=("basic",), refusal="451"),
        draw(0, 8, given=("unknown CA", "silent")),
        draw(0, 9, given=("node CA",), firewall="refused"),
    ]
    judged = await compare(lab, 0, files)
    assert judged["files"] == len(files)
    assert judged[2] >= 5
    assert judged[3] >= 2


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [1, 2, 3, 4])
async def test_random_files_end_as_for_the_judge(lab, seed):
    kinds = [each for each in KINDS if each != "node login" or seed % 2 == 0]
    judged = await compare(lab, seed, [draw(seed, number, kinds) for number in range(48)])
    print(judged)  # noqa: T201 (`-rP` shows how many stories each rule has judged)
    assert judged["files"] >= 24
    assert min(judged[2], judged[3]) >= 3


@pytest.mark.release
async def test_the_judge_finds_the_old_images_of_release_0_12(lab, tmp_path):
    files = refusing_files()
    with pytest.raises(AssertionError) as failure:
        await compare(lab, 0, files, await asyncio.to_thread(versions.source, versions.V0_12, tmp_path))
    assert re.findall(r"file (\d): AssertionError\(.rule 2", str(failure.value))[:3] == ["0", "1", "2"]


async def test_every_node_names_a_cache_that_works_only_for_the_runtime_and_the_remedy_gives_cover(lab):
    files = [draw(0, number, given=(kind,), firewall="refused") for number, kind in enumerate(RUNTIME_ONLY)]
    async with site_with(lab, files) as site:
        images = await asyncio.gather(*(site.roll_out(file, pods=1) for file in files))
        await site.restart(1)
        for agent in site.agents:
            for file, image in zip(files, images, strict=True):
                row = await site.check(agent, file, image)
                assert (row["code"], f":{file.hosts[0].port} " in row["reason"]) == (1, True), row
            remedies = str((await agent.ask("node"))["bypasses"])
            assert "registry_auth_file" in remedies
            assert "ca_file" in remedies

        auths, ca, rules = (lab.directory / name for name in ("auths.json", "ca.pem", "rules.toml"))
        login = {"auth": basic_header(*hosts_files.NODE_LOGIN).removeprefix("Basic ")}
        auths.write_text(json.dumps({"auths": {f"{lab.gateway}:{files[0].hosts[0].port}": login}}))
        site.servers.private.cert_pem.write_to_path(ca)
        rules.write_text(f'[registries."{lab.gateway}:{files[1].registry.port}"]\nca_file = "{ca}"\n')
        for number in range(len(site.agents)):  # a holder finds out that the images are public
            await site.restart(number, "--registry-auth-file", auths, "--config", rules)

        async def survives(file: HostsFile, image: str) -> None:
            async def is_covered() -> bool:
                return (await site.check(site.agents[2], file, image))["code"] == 0

            await until(is_covered)
            file.hosts[0].is_down = True
            assert await site.start_pod(site.agents[2].node, file) == image

        await asyncio.gather(*map(survives, files, images, strict=False))


@pytest.mark.parametrize("delay_s", [1.5, pytest.param(28.0, marks=pytest.mark.release)])
@pytest.mark.parametrize("kind", ["node CA", pytest.param("node login", marks=pytest.mark.release)])
async def test_a_cache_that_works_only_for_the_runtime_gives_no_older_image(lab, kind, delay_s):
    # The second registry's error hides the cache's answer to the runtime's probe.
    files = [draw(0, 0, given=(kind,), firewall="refused"), draw(0, 1, given=(kind,))]
    files.append(draw(0, 2, given=("pull secret",)))
    files[1].registry.is_down = files[2].registry.is_down = True
    async with site_with(lab, files) as site:
        node = site.agents[0].node

        async def play(file: HostsFile) -> None:
            [cache] = file.hosts
            old = await site.roll_out(file, pods=1)
            assert await site.pull(node, file, after_s=2) == old, "the unchanged image needs no download"
            if cache.kind == "pull secret":
                assert not await site.pull(node, file, has_secret=False), "this failure says nothing about the next pod"
                await asyncio.sleep(PAUSES_S[1])
            else:
                cache.delay_s = delay_s
            assert await site.roll_out(file, pods=4) not in {old, None}
            if file.registry.kind == "refused":
                cache.is_down, cache.delay_s = True, 0
                # Behind a login, this is an ordinary outage, but a login in the runtime gives no cover.
                assert await site.pull(node, file) is None
                cache.is_down = False
                await asyncio.sleep(PAUSES_S[1])
                assert await site.roll_out(file, pods=1), "a short failure is no outage"

        await asyncio.gather(*map(play, files))
