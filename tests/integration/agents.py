"""Starts real agents on the lab's nodes as an operator would, and waits for them to reach a given state."""

import asyncio
import json
import re
import sys
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import aiohttp

from gossip import ClusterSecret, Config
from gossip import Node as GossipNode
from mirror.commands.demo.scene import Agent as DemoAgent
from mirror.config.runtimes.agent_key import HOSTS, PATH
from mirror.config.runtimes.containerd import ConfigureOptions, configure
from mirror.config.runtimes.hosts_toml import certificate_of
from mirror.core.key_pair import KeyPair
from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import group_of
from tests.lab import Image, Lab, Node, Registry
from tests.lab.process import CommandError, Process
from tests.waiting import HANG_S, until

ROOT = Path(__file__).parent.parent.parent
COMMAND = (sys.executable, "-m", "mirror")
CLIENT_PORT, PEER_PORT, PUBLISH_PORT, ROUTER_PORT, METRICS_PORT = 29990, 29991, 29992, 29993, 29994
MIRROR_PORT = 29989
READY_TIMEOUT_S = 60.0
POLL_S = 0.02
SECRET = bytes(range(64, 112))


@cache
def shared_key() -> str:
    """The text of a key file. One key for all nodes saves a process for each."""
    pair = KeyPair.generate(HOSTS)
    return pair.certificate + pair.key


class Agent:
    """The agent of one node, with the containerd store. A test can stop, kill or pause its `process`.

    `code` is the directory of the packages that it runs. `within` is a command prefix, for example one that sets
    limits. `cluster` lists the agents that `pull` waits for, and is set by `all_joined`.
    """

    def __init__(
        self,
        node: Node,
        seeds: str,
        registries: Sequence[Registry],
        extra: Sequence[str | Path] = (),
        code: Path = ROOT,
        within: Sequence[str] = (),
    ) -> None:
        self.node = node
        self.cluster = [self]
        store = ("--store", "containerd", "--containerd-socket", node.socket)
        secret_file = node.directory / "secret"
        secret_file.write_bytes(SECRET)
        self.key_file = node.directory / "epoch.tls"
        self.key_file.write_text(shared_key())
        self._command: list[str | Path] = [
            *within,
            *COMMAND,
            "serve",
            *("--name", node.name),
            *("--address", node.address),
            *("--secret-file", secret_file),
            *("--epoch-file", node.directory / "epoch"),
            *("--seeds", seeds),
            *store,
            *("--registries", " ".join(f"{registry.name}={registry.url}" for registry in registries)),
            *extra,
        ]
        self.process = self._process(code)

    async def update(self, code: Path, within_s: float = READY_TIMEOUT_S) -> None:
        """Restart the agent with the version in `code`, and wait until it responds."""
        await self.process.stop()
        self.process = self._process(code)
        await self.start(within_s)
        default = self.node.certs_d / "_default" / "hosts.toml"
        if code != ROOT and default.exists() and certificate_of(default.read_text()):
            await self.configure_containerd()  # as that version's pod or service does at its start

    def _process(self, code: Path) -> Process:
        # PYTHONSAFEPATH keeps the working directory off the import path, where it would take precedence over `code`.
        # The disk limit lets tests prefetch however full the disk is. Only a flag overrides it.
        environment = {"PYTHONPATH": str(code), "PYTHONSAFEPATH": "1", "SKVALLER_PREFETCH_DISK_PERCENT_MAX": "100"}
        return self.node.process("agent", self._command, environment)

    async def start(self, within_s: float = READY_TIMEOUT_S) -> None:
        """Start the agent and wait until its metrics port responds."""
        await self.process.start()
        await until(self._ready, within_s)

    async def _ready(self) -> bool:
        assert self.process.running, self.process.log()
        return await self.fetch("metrics") is not None

    async def pull(self, image: Image, **options: Any) -> None:
        """Pull an image on the node, and wait until every running agent of the cluster knows that this node has it.

        `options` are passed to `Node.pull`. Call that directly for pulls that are timed, may fail, or run while agents
        are paused or cut off, because it does not wait.
        """
        await self.node.pull(image.name, **options)
        await all_see_image(self.cluster, image, self.node.name, only=False)

    async def probe(self, page: str) -> str:
        """Return the body and status of a health probe on the client port. Raises `CommandError` if it gets no
        response.
        """
        url = f"http://127.0.0.1:{CLIENT_PORT}/{page}"
        return await self.node.run("curl", "--silent", "--max-time", "5", "--write-out", "%{http_code}", url)

    async def ask(self, question: str) -> Any:
        """Query the agent's local API and return the JSON. Raises `CommandError` on an error or without a response."""
        url = f"http://127.0.0.1:{CLIENT_PORT}/-/api/{question}"
        return json.loads(await self.node.run("curl", "--silent", "--fail-with-body", "--max-time", "20", url))

    async def fetch(self, path: str) -> str | None:
        """Return a page from the agent's metrics port, or None if it does not respond."""
        try:
            async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=HANG_S)) as session:
                async with session.get(f"http://{self.node.address}:{METRICS_PORT}/{path}") as response:
                    return await response.text()
        except aiohttp.ClientError, TimeoutError:
            return None

    async def metric(self, name: str, **labels: str) -> float:
        """The sum of all samples of a metric that have these labels."""
        total = 0.0
        for sample, pairs, value in re.findall(
            r"^(\w+)(\{.*\})? (\S+)$", await self.fetch("metrics") or "", re.MULTILINE
        ):
            if sample == name and all(f'{label}="{wanted}"' in pairs for label, wanted in labels.items()):
                total += float(value)
        return total

    async def command(self, *arguments: str) -> str:
        """Run a `skvaller` command on the node and return its stdout. Raises `CommandError`."""
        environment = {"PYTHONPATH": str(ROOT), "SKVALLER_SECRET_FILE": str(self.node.directory / "secret")}
        return await self.node.run(*COMMAND, *arguments, environment=environment)

    async def configure_podman(self, registry: str, port: int | None = None) -> None:
        """Run `skvaller configure` so that podman and skopeo use the agent, under a path prefix or at `port`."""
        places = ("--registries-conf", str(self.node.registries_conf))
        which = ("--registry", registry) if port is None else ("--registry-ports", f"{registry}={port}")
        await self.command("configure", "--runtime", "podman", *which, *places)

    async def configure_containerd(self) -> None:
        """Write the hosts.toml files as `skvaller configure` does, without the cost of starting Python for it."""
        certificate = None
        with suppress(CommandError):  # the agent does not run yet
            answer = await self.node.run("curl", "--silent", "-X", "POST", f"http://127.0.0.1:{CLIENT_PORT}{PATH}")
            certificate = json.loads(answer)["certificate"] if "certificate" in answer else ""  # as the last release
        changes = configure(ConfigureOptions(self.node.certs_d, certificate=certificate))
        assert not any(change.failed for change in changes), changes


async def start_agents(
    nodes: Sequence[Node],
    *registries: Registry,
    extra: Sequence[str] = (),
    zones: int = 1,
    within_s: float = READY_TIMEOUT_S,
    code: Path = ROOT,
) -> list[Agent]:
    """Start an agent on each node, with all nodes as seeds, and configure each node's containerd to use it.

    `extra` adds flags for every agent. If a flag is repeated, the last one applies. The nodes are spread over `zones`.
    """
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    agents = [
        Agent(node, seeds, registries, ("--zone", f"zone-{number % zones}", *extra), code)
        for number, node in enumerate(nodes)
    ]
    await asyncio.gather(*(agent.start(within_s) for agent in agents))
    for agent in agents:
        await agent.configure_containerd()
    await (all_joined if code == ROOT else all_met)(agents, within_s)  # the first release has no local API
    return agents


async def add_job_agent(lab: Lab, agents: Sequence[Agent], places: str, *extra: str) -> Agent:
    """A job agent on a new machine, in the cluster of `agents`. It mirrors all `places`, a value of `--registries`."""
    [pod] = await lab.add_machines(1)
    pod.is_pod = True
    listed = ",".join(each.partition("=")[0] for each in places.split())
    flags = ("--store", "oci-layout", "--layout-dir", pod.directory / "layout", "--spool-dir", pod.directory)
    seed = f"{agents[0].node.address}:{ROUTER_PORT}"
    agent = Agent(pod, seed, (), (*flags, "--registries", places, "--job-registries", listed, *extra))
    await agent.start()
    await all_agree([*agents, agent])
    return agent


async def all_joined(agents: Sequence[Agent], within_s: float = READY_TIMEOUT_S) -> None:
    """Wait until the agents see each other and their indexes agree, and set each agent's `cluster`."""
    await all_met(agents, within_s)
    await all_agree(agents, within_s)
    for agent in agents:
        agent.cluster = list(agents)


async def all_met(agents: Sequence[Agent], within_s: float = READY_TIMEOUT_S) -> None:
    """Wait until each agent sees all others."""

    async def met() -> bool:
        seen = [await agent.metric("skvaller_gossip_members_normal") for agent in agents]
        return seen == [len(agents) - 1] * len(agents)

    await until(met, within_s)


async def all_agree(agents: Sequence[Agent], within_s: float = READY_TIMEOUT_S) -> None:
    """Wait until the running agents count the same number of keys for each live member as that member itself.

    Members that are gone are left out, because gossip does not repair updates from them that an agent missed.
    """

    async def equal() -> bool:
        views = [await agent.ask("members") for agent in agents if agent.process.running]
        counts = [{each["name"]: each["keys"] for each in view if each["state"] == "alive"} for view in views]
        return all(each == counts[0] for each in counts)

    await until(equal, within_s)


async def all_see(
    agents: Sequence[Agent | DemoAgent],
    digests: Iterable[Digest],
    *holders: str,
    only: bool = True,
    within_s: float = READY_TIMEOUT_S,
) -> None:
    """Wait until each running agent knows that these members hold the objects, and with `only` that no other does.

    Checking an observer is not enough: it joins with a snapshot, which can be newer than the agents' last update.
    """

    def names(found: dict) -> set[str]:
        return {each["name"] for each in found["holders"] if only or each["name"] in holders}

    for digest in digests:
        await _all_find(agents, str(digest), names, set(holders), within_s)


async def all_see_tag(agents: Sequence[Agent], name: str, digest: Digest, within_s: float = READY_TIMEOUT_S) -> None:
    """Wait until each running agent knows that the tag in `name` resolves to `digest`."""
    await _all_find(agents, name, lambda found: found["digest"], str(digest), within_s)


async def all_see_image(agents: Sequence[Agent], image: Image, *holders: str, only: bool = True) -> None:
    """Wait until each running agent knows an image's holders and its tag, and so could serve it without a registry."""
    await all_see(agents, image.objects(), *holders, only=only)
    await all_see_tag(agents, image.name, image.root.digest)
    await all_agree(agents)


async def _all_find(
    agents: Sequence[Agent | DemoAgent], what: str, read: Callable[[dict], object], expected: object, within_s: float
) -> None:
    for agent in [each for each in agents if isinstance(each, DemoAgent) or each.process.running]:
        name = agent.name if isinstance(agent, DemoAgent) else agent.node.name
        deadline = time.monotonic() + within_s
        while True:
            # a slow response may be stale, so the last query starts after the deadline
            is_last = time.monotonic() > deadline
            if (found := read(await _find(agent, what))) == expected:
                break
            assert not is_last, f"after {within_s} s {name} finds {found} for {what}, not {expected}"
            await asyncio.sleep(POLL_S)


async def _find(agent: Agent | DemoAgent, what: str) -> dict:
    if not isinstance(agent, DemoAgent):
        return await agent.ask(f"find?what={what}")
    async with aiohttp.request("GET", f"{agent.url}/-/api/find?what={what}") as response:
        return await response.json()


@asynccontextmanager
async def observer(lab: Lab, *, secret: bytes = SECRET) -> AsyncGenerator[GossipNode]:
    """Run a gossip member in the test's own process. It holds nothing and sees the whole cluster state."""
    config = Config(
        name="observer",
        bind_address=lab.gateway,
        advertise_address=lab.gateway,
        seeds=(f"{lab.node(1).address}:{ROUTER_PORT}",),
        secret=ClusterSecret(secret),
    )
    async with GossipNode(config, group_of=group_of) as node:
        yield node


async def tag_pages(node: Node, first: str) -> tuple[list[list[str]], bool]:
    """Fetch a tag list as a client on the node. Return the tags of each page, and whether they had a `Warning` header.

    `first` is the path and query of the first page.
    """
    found, warned, following = [], [], first
    while following:
        answer = await node.run("curl", "--silent", "--fail", "--include", f"http://127.0.0.1:{CLIENT_PORT}{following}")
        head, _, body = answer.partition("\r\n\r\n")
        found.append(json.loads(body)["tags"])
        warned.append(bool(re.search("^warning: ", head, re.MULTILINE | re.IGNORECASE)))
        following = "".join(re.findall(r'^link: <(.*)>; rel="next"', head, re.MULTILINE | re.IGNORECASE))
    assert len(set(warned)) == 1
    return found, warned[0]
