"""Agents of the product on the nodes of the lab, started as an operator starts them."""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from gossip import ClusterSecret, Config
from gossip import Node as GossipNode
from mirror.commands.demo.scene import Agent as DemoAgent
from mirror.config.runtimes.containerd import ConfigureOptions, configure
from mirror.core.oci import Digest
from mirror.p2p.cluster.keys import group_of
from tests.lab import Image, Lab, Node, Registry
from tests.lab.process import Process
from tests.waiting import until

ROOT = Path(__file__).parent.parent.parent
COMMAND = (sys.executable, "-m", "mirror")
CLIENT_PORT, PEER_PORT, PUBLISH_PORT, ROUTER_PORT, METRICS_PORT = 29990, 29991, 29992, 29993, 29994
MIRROR_PORT = 29989
READY_TIMEOUT_S = 60.0
POLL_S = 0.02
SECRET = bytes(range(64, 112))


class Agent:
    """The agent of one node, with the containerd store. `process` is its process: stop, kill or pause it.

    `code` is the directory of the packages that it runs; `within` are the words of a command that runs another one.
    `cluster` has the agents that `pull` waits for; `all_joined` sets it.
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
        """Stop it, and start that of another version in its place; returns when that answers on its ports."""
        await self.process.stop()
        self.process = self._process(code)
        await self.start(within_s)

    def _process(self, code: Path) -> Process:
        # Safe: without the directory in which the tests run, which would come first.
        # However full the disk is, tests of prefetching have room: only a flag counts more than the environment.
        environment = {"PYTHONPATH": str(code), "PYTHONSAFEPATH": "1", "SKVALLER_PREFETCH_DISK_PERCENT_MAX": "100"}
        return self.node.process("agent", self._command, environment)

    async def start(self, within_s: float = READY_TIMEOUT_S) -> None:
        """Start it; returns when it answers on its ports."""
        await self.process.start()
        await until(self._ready, within_s)

    async def _ready(self) -> bool:
        assert self.process.running, self.process.log()
        return await self.fetch("metrics") is not None

    async def pull(self, image: Image, **options: Any) -> None:
        """Pull an image on the node, and wait until each running agent of the cluster could get it from there.

        `options` are those of `Node.pull`, which does not wait. That one is for pulls that are timed, may fail, or run
        while agents are paused or cut off.
        """
        await self.node.pull(image.name, **options)
        await all_see_image(self.cluster, image, self.node.name, only=False)

    async def probe(self, page: str) -> str:
        """What a probe of its client face gets, with the status. Raises `CommandError` when nobody answers."""
        url = f"http://127.0.0.1:{CLIENT_PORT}/{page}"
        return await self.node.run("curl", "--silent", "--max-time", "5", "--write-out", "%{http_code}", url)

    async def ask(self, question: str) -> Any:
        """The answer of its local API. Raises `CommandError` when it does not answer, or with an error."""
        url = f"http://127.0.0.1:{CLIENT_PORT}/-/api/{question}"
        return json.loads(await self.node.run("curl", "--silent", "--fail-with-body", "--max-time", "20", url))

    async def fetch(self, path: str) -> str | None:
        """A page of its port for Prometheus; None when it does not answer."""
        try:
            async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=5)) as session:
                async with session.get(f"http://{self.node.address}:{METRICS_PORT}/{path}") as response:
                    return await response.text()
        except (aiohttp.ClientError, TimeoutError):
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
        """Run one of the product's commands on the node; returns what it printed. Raises `CommandError`."""
        return await self.node.run(*COMMAND, *arguments, environment={"PYTHONPATH": str(ROOT)})

    async def configure_podman(self, registry: str, port: int | None = None) -> None:
        """Lead podman and skopeo on the node to the agent, with the product's own command: to a path, or a port."""
        places = ("--registries-conf", str(self.node.registries_conf))
        which = ("--registry", registry) if port is None else ("--registry-ports", f"{registry}={port}")
        await self.command("configure", "--runtime", "podman", *which, *places)

    async def configure_containerd(self) -> None:
        """Write the hosts.toml files as `skvaller configure` does, without the cost of starting Python for it."""
        changes = configure(ConfigureOptions(self.node.certs_d))
        assert not any(change.failed for change in changes), changes


async def start_agents(
    nodes: Sequence[Node],
    *registries: Registry,
    extra: Sequence[str] = (),
    zones: int = 1,
    within_s: float = READY_TIMEOUT_S,
    code: Path = ROOT,
) -> list[Agent]:
    """An agent on each node, each with all as its seeds; each node's containerd led to its agent.

    `extra` are more flags for each; of two that are the same, the last one counts. The nodes are spread over `zones`.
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
    """Wait until the agents have met and agree, and make them each other's `cluster`."""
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
    """Wait until the running agents count the same keys for each live member, as many as that member itself does.

    Members that are gone are left out, because gossip does not repair what an agent missed of them.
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

    An observer cannot stand in for the agents: it joins with a snapshot, which can be newer than their last update.
    """

    def names(found: dict) -> set[str]:
        return {each["name"] for each in found["holders"] if only or each["name"] in holders}

    for digest in digests:
        await _all_find(agents, str(digest), names, set(holders), within_s)


async def all_see_tag(agents: Sequence[Agent], name: str, digest: Digest, within_s: float = READY_TIMEOUT_S) -> None:
    """Wait until each running agent knows that the tag in an image's name means a digest."""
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
            is_last = time.monotonic() > deadline  # a slow answer may be stale, so the last question starts late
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
    """A member of the cluster in the test's own process, which holds nothing and sees everything."""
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
    """The tags on each page of a list, as a client on the node gets them; and whether it was warned of them.

    `first` is the path of the first page, with its query.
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
