"""Measures a herd: many nodes pull a new image at the same moment. Shows the cost to the registry and to each node.

    python -m tests.benchmark.herd [--nodes N] [--containerds N] [--mbit N] [--layers MB,MB,...] [--spool MB]
        [--zones N] [--warm] [--kill-leaders N] [--kill-coordinator] [--public] [--control] [--commit COMMIT]
        [--mixed] [--no-pieces] [--no-chains] [--cpu-percent N] [--json FILE] [--plot FILE] [--logs DIRECTORY]

The agents are real, each in a network namespace with a link of `--mbit` in each direction. Some nodes have a real
containerd, which pulls by CRI through a spool of `--spool` MB. The others have a client that behaves like one
(`tests.benchmark.herd_client`). That client stores nothing, so its agent keeps the image in an OCI layout instead.

The registry is Debian's docker-registry with Bearer tokens. All bytes that it sends are counted, to agents and to
runtimes that fell back. It has priority on the cores, because a real registry has its own machine. `--cpu-percent`
limits each agent to that share of a core during the pulls. A failed pull is printed with its cause.

The baseline is that without a mirror every node takes one copy from the registry. Times are in units of F/u, the time
that the image takes over one link. With `--control` all nodes first pull such an image without agents. With `--commit`
the agents are those of that commit, or with `--mixed` every second one is.

`--kill-leaders` crashes whole nodes, a sixth of F/u apart, each time the node that has fetched the most. Each restarts
and pulls again. `--kill-coordinator` kills an agent for good, and its runtime continues without it. Needs root and the
lab's tools.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import orjson

from mirror.core.observability.journal import RECENT_MAX
from mirror.p2p.cluster.keys import object_name
from mirror.p2p.cluster.rendezvous import LiveMember, Roster
from mirror.pull.oci_api.endpoints import ANSWER_S_MAX
from tests.benchmark.figures import figure, quantile
from tests.benchmark.herd_plot import to_svg
from tests.integration.agents import CLIENT_PORT, READY_TIMEOUT_S, ROOT, ROUTER_PORT, Agent
from tests.lab import Lab, Login
from tests.lab.control_group import cpu_s, cpu_share
from tests.lab.node import PullError
from tests.lab.process import CommandError, run
from tests.lifecycle.versions import source
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.lab import Image, Node, Registry

MEGABYTE = 1_000_000
LOGIN = Login("alice", "correct horse")
PULL_S_MAX = 1200.0
LONGEST_WAIT = "longest wait for the mirror's answer to a client that measures it, ms"
FAILED = "pulls that failed"
SETTLE_S = 3.0
REGISTRY_NICE = -15
DOWNLOAD_SOURCES = ("peer", "peer_in_flight", "upstream")
"""The journal's names for the sources of a layer that a node downloaded for its client."""


@dataclass
class Options:
    nodes: int = 30
    containerds: int = 5
    mbit: int = 100
    layers: tuple[int, ...] = (540, 200, 150, 100, 50, 30, 10, 5)
    spool: int = 400
    zones: int = 1
    warm: bool = False
    kill_leaders: int = 0
    kill_coordinator: bool = False
    public: bool = False
    control: bool = False
    commit: str = ""
    mixed: bool = False
    no_pieces: bool = False
    no_chains: bool = False
    cpu_percent: int = 0


async def main(options: Options, out: Path | None, plot: Path | None, logs: Path | None) -> None:
    # All namespaces share one ARP table. When it is full, nodes cannot reach each other.
    if int(Path("/proc/sys/net/ipv4/neigh/default/gc_thresh3").read_text()) < (entries := options.nodes**2):
        sys.exit(f"this many nodes need `sysctl -w net.ipv4.neigh.default.gc_thresh3={2 * entries}`")
    async with Lab.open() as lab:
        registry = await lab.add_registry("registry.test", None if options.public else LOGIN)
        prefer(registry)
        runtimes = await lab.add_nodes(options.containerds)
        machines = await lab.add_machines(options.nodes - options.containerds)
        nodes = [*runtimes, *machines]
        image = await registry.publish("lib/app:v1", [megabytes * MEGABYTE for megabytes in options.layers])
        control_s = await without_mirror(nodes, runtimes, registry, options) if options.control else None
        code = source(options.commit, lab.directory) if options.commit else ROOT
        agents = await start(nodes, runtimes, registry, options, code)
        if options.warm:
            await runtimes[0].pull(image.name, auth=auth(registry), timeout_s=PULL_S_MAX)
            await asyncio.sleep(SETTLE_S)
            registry.forget()
        for node in nodes:
            await limit(node, options.mbit)
        used = {agent.process.pid: cpu_s(agent.process.pid) for agent in agents}
        with ExitStack() as limits:
            for pid in used if options.cpu_percent else ():
                limits.enter_context(cpu_share(pid, options.cpu_percent / 100))
            took, notes = await herd(nodes[1:] if options.warm else nodes, runtimes, agents, registry, image, options)
        running = [agent.process.pid for agent in agents if agent.process.running]
        used_s = sum(cpu_s(pid) - used.get(pid, 0) for pid in running)
        if logs is not None:
            await save_logs(agents, logs)
        result = await report(took, notes, agents, registry, image, options)
        figure("CPU of the agents that still run", used_s / (len(took) * image.size() / 1e9), "s/GB")
        if control_s is not None:
            figure("pull without the mirror, slowest", control_s / unit(image, options), "F/u")
            figure("the slowest with the mirror, against that", max(took) / control_s, "x", 1.2)
        if out is not None:
            out.write_bytes(orjson.dumps(result, option=orjson.OPT_INDENT_2))
        if plot is not None:
            unit_s = unit(image, options)
            plot.write_text(to_svg({f"{options.nodes} agents": [each / unit_s for each in sorted(took)]}))


def prefer(registry: Registry) -> None:
    """Give the registry, and its front in this process, priority on the cores. New processes do not inherit it."""
    os.sched_setscheduler(0, os.SCHED_OTHER | os.SCHED_RESET_ON_FORK, os.sched_param(0))
    for thread in (os.getpid(), *map(int, os.listdir(f"/proc/{registry.process.pid}/task"))):  # noqa: PTH208
        os.setpriority(os.PRIO_PROCESS, thread, REGISTRY_NICE)


async def save_logs(agents: Sequence[Agent], directory: Path) -> None:
    """Write each agent's log, metrics and recent requests."""
    directory.mkdir(parents=True, exist_ok=True)
    for agent in agents:
        (directory / f"{agent.node.name}.log").write_text(agent.process.log())
        (directory / f"{agent.node.name}.metrics").write_text(await agent.fetch("metrics") or "")
        with suppress(CommandError):
            (directory / f"{agent.node.name}.json").write_bytes(orjson.dumps(await recent(agent)))


async def recent(agent: Agent) -> list[dict[str, Any]]:
    return list(await agent.ask(f"pulls?limit={RECENT_MAX}"))


async def without_mirror(
    nodes: Sequence[Node], runtimes: Sequence[Node], registry: Registry, options: Options
) -> float:
    """Return the time of the slowest pull without any agent."""
    image = await registry.publish("lib/control:v1", [megabytes * MEGABYTE for megabytes in options.layers])
    for node in nodes:
        await limit(node, options.mbit)
    took, _ = await herd(nodes, runtimes, [], registry, image, Options())
    for node in runtimes:
        await node.remove(image.name)
    registry.forget()
    return max(took)


def auth(registry: Registry) -> tuple[str, str] | None:
    return (registry.login.username, registry.login.password) if registry.login else None


async def start(
    nodes: Sequence[Node], runtimes: Sequence[Node], registry: Registry, options: Options, code: Path
) -> list[Agent]:
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes[:3])
    agents = []
    for number, node in enumerate(nodes):
        extra: list[str | Path] = ["--zone", f"zone-{number % options.zones}", "--spool-bytes-max", f"{options.spool}M"]
        if options.no_pieces:
            extra += ["--pieces", "no"]
        if options.no_chains:
            extra += ["--chains", "no"]
        if node not in runtimes:
            layout = node.directory / "layout"
            extra += ["--store", "oci-layout", "--layout-dir", layout, "--layout-bytes-max", "4G"]
        agents.append(Agent(node, seeds, [registry], extra, ROOT if options.mixed and number % 2 else code))
    await asyncio.gather(*(agent.process.start() for agent in agents))

    async def all_met() -> bool:
        met = [await agent.metric("skvaller_gossip_members_normal") for agent in agents]
        return met == [len(agents) - 1] * len(agents)

    await until(all_met, READY_TIMEOUT_S + 3 * len(agents))
    for agent in agents:
        if agent.node in runtimes:
            await agent.configure_containerd()
    await asyncio.sleep(SETTLE_S)
    return agents


def unit(image: Image, options: Options) -> float:
    """Return F/u, the seconds that the image takes over one link."""
    return image.size() * 8 / options.mbit / MEGABYTE


async def limit(node: Node, mbit: int) -> None:
    """Limit the node's link to `mbit` in each direction. The registry on the other side has no limit of its own.

    The node sends with Reno, because a BBR flow may starve next to others in a queue without fair scheduling.
    """
    await node.run("sysctl", "-qw", "net.ipv4.tcp_congestion_control=reno")
    rate = ("root", "tbf", "rate", f"{mbit}mbit", "burst", "256kb", "latency", "100ms")
    await run("tc", "qdisc", "replace", "dev", node.link, *rate)
    await node.run("tc", "qdisc", "replace", "dev", "eth0", *rate)


@dataclass
class Pulls:
    """The pulls of all nodes. A node that crashed pulls again once its agent and runtime are back."""

    registry: Registry
    image: Image
    runtimes: Sequence[Node]
    start_at: float
    notes: Counter[str] = field(default_factory=lambda: Counter({FAILED: 0}))
    running: dict[str, asyncio.Task[float]] = field(default_factory=dict)

    def begin(self, node: Node) -> None:
        """Start a node's pull at `start_at`, or now if that has passed."""
        self.running[node.name] = asyncio.create_task(self._pull(node, max(time.time(), self.start_at)))

    async def _pull(self, node: Node, start_at: float) -> float:
        """Pull on one node, and return the seconds from the common start until it ended."""
        try:
            if node in self.runtimes:
                took = await pull_runtime(node, self.registry, self.image, start_at)
            else:
                took = await pull_client(node, self.registry, self.image, start_at, self.notes)
        except (CommandError, PullError, TimeoutError) as error:
            took, cause = time.time() - start_at, (str(error).strip() or repr(error)).splitlines()[-1]
            print(f"the pull on {node.name} failed after {took:.0f} s: {cause}", flush=True)
            self.notes[FAILED] += 1
        return start_at - self.start_at + took

    async def crash(self, agent: Agent) -> None:
        """Kill a node's agent, runtime and pull, then restart them. Its store keeps the complete objects."""
        node = agent.node
        self.running[node.name].cancel()
        await asyncio.wait([self.running[node.name]])
        await agent.process.kill()
        if node in self.runtimes:
            await node.containerd.kill()
            await node.start()
        await agent.start(PULL_S_MAX)
        self.begin(node)

    async def results(self) -> list[float]:
        return list(await asyncio.gather(*self.running.values()))


async def herd(
    nodes: Sequence[Node],
    runtimes: Sequence[Node],
    agents: Sequence[Agent],
    registry: Registry,
    image: Image,
    options: Options,
) -> tuple[list[float], Counter[str]]:
    """Pull on all nodes at the same moment. Return each pull's time, and the clients' counters."""
    pulls = Pulls(registry, image, runtimes, time.time() + 5 + len(nodes) / 10)
    for node in nodes:
        pulls.begin(node)
    await asyncio.sleep(pulls.start_at - time.time())
    await disturb(agents, pulls, options)
    return await pulls.results(), pulls.notes


async def disturb(agents: Sequence[Agent], pulls: Pulls, options: Options) -> None:
    registry, image = pulls.registry, pulls.image
    largest = max(image.layers().items(), key=lambda entry: entry[1])[0]
    if options.kill_coordinator:
        await asyncio.sleep(2)
        places = [LiveMember(agent.node.name, "") for agent in agents]
        name = Roster(places[0], places[1:]).in_cluster(object_name(registry.name, largest).encode())[0]
        print(f"killing the agent of {name}, which coordinates the largest layer", flush=True)
        await next(agent for agent in agents if agent.node.name == name).process.kill()
    crashing: list[tuple[Agent, asyncio.Task[None]]] = []
    for _ in range(options.kill_leaders):
        await asyncio.sleep(unit(image, options) / 6)
        crashed = [agent for agent, _ in crashing]
        fetched = [
            (await agent.metric("skvaller_upstream_bytes_total"), agent) for agent in agents if agent not in crashed
        ]
        leader = max(fetched, key=lambda entry: entry[0])[1]
        print(f"{leader.node.name}, which leads, crashes", flush=True)
        crashing.append((leader, asyncio.create_task(pulls.crash(leader))))
    await asyncio.gather(*(crash for _, crash in crashing))


async def pull_runtime(node: Node, registry: Registry, image: Image, start_at: float) -> float:
    await asyncio.sleep(start_at - time.time())
    async with asyncio.timeout(PULL_S_MAX):
        took = await node.pull(image.name, auth=auth(registry), timeout_s=PULL_S_MAX)
    assert node.content() >= image.objects()
    return took


async def pull_client(node: Node, registry: Registry, image: Image, start_at: float, notes: Counter[str]) -> float:
    repository, _, tag = image.name.partition("/")[2].partition(":")
    login = [":".join(auth(registry) or ())] if registry.login else []
    command = [sys.executable, "-m", "tests.benchmark.herd_client", f"http://127.0.0.1:{CLIENT_PORT}", registry.name]
    environment = {"PYTHONPATH": str(ROOT), "HERD_REGISTRY": registry.url}
    printed = await run(
        *(*command, repository, tag, str(start_at), *login),
        namespace=node.namespace,
        environment=environment,
        timeout_s=PULL_S_MAX,
    )
    answer = orjson.loads(printed)
    notes["bodies that broke off"] += answer["broken"]
    notes["requests that fell back"] += answer["aside"]
    notes[LONGEST_WAIT] = max(notes[LONGEST_WAIT], round(1000 * answer["waited_s"]))
    return float(answer["took_s"])


async def report(
    took: list[float],
    notes: Counter[str],
    agents: Sequence[Agent],
    registry: Registry,
    image: Image,
    options: Options,
) -> dict[str, object]:
    unit_s = unit(image, options)
    objects = {str(digest) for digest in image.objects()}
    exchanges = [each for each in registry.exchanges if each.path.rpartition("/")[2] in objects]
    gets = Counter(each.path for each in exchanges if each.method == "GET" and each.status == 200)
    copies = sum(each.body_bytes for each in exchanges) / image.size()
    by_agents = sum(each.body_bytes for each in exchanges if each.client.startswith("skvaller")) / image.size()
    print(
        f"{options.nodes} nodes, {image.size() / MEGABYTE:.0f} MB in {len(image.layers())} layers, F/u = {unit_s:.1f} s"
    )
    undisturbed = not (options.kill_leaders or options.kill_coordinator)
    copies_max = 0.05 if options.warm else 1.5 if options.kill_leaders else 1.05 if undisturbed else None
    figure("copies of the image that left the registry", copies, "", copies_max)
    figure("  of these to agents (the rest to runtimes that fell back)", by_agents, "")
    figure(
        "GETs without a range per blob at the registry, mean",
        sum(gets.values()) / len(objects),
        "",
        1.1 if undisturbed else None,
    )
    figure("GETs of the blob that was asked for most", max(gets.values(), default=0), "")
    figure("GETs of ranges, parallel or resumed", sum(each.status == 206 for each in exchanges), "")
    figure("pull, fastest", min(took) / unit_s, "F/u")
    figure("pull, median", quantile(took, 0.5) / unit_s, "F/u")
    figure("pull, p99", quantile(took, 0.99) / unit_s, "F/u")
    figure("pull, slowest", max(took) / unit_s, "F/u", 2.5 if options.warm else 3)
    roles = {role: await total(agents, "skvaller_herd_total", role=role) for role in ("led", "followed", "escaped")}
    for role, count in roles.items():
        figure(f"objects {role}", count, "")
    crossed = await total(agents, "skvaller_peer_bytes_total", zone="other") / image.size()
    if options.zones > 1:
        figure("copies between zones", crossed, "", 2.4)
    for note, count in notes.items():
        figure(note, count, "", {LONGEST_WAIT: 1000 * ANSWER_S_MAX, FAILED: 0}.get(note))
    through = await depths(agents, image)
    figure("nodes between a node and the origin of its bytes, mean", sum(through) / len(through), "")
    figure("the same, the most", max(through), "")
    return {
        "options": {name: getattr(options, name) for name in Options.__dataclass_fields__},
        "copies": copies,
        "copies_by_agents": by_agents,
        "gets": dict(gets),
        "unit_s": unit_s,
        "took_s": sorted(took),
        "crossed": crossed,
        "depth_mean": sum(through) / len(through),
        "depth_max": max(through),
        **roles,
        **notes,
    }


async def depths(agents: Sequence[Agent], image: Image) -> list[int]:
    """Return how many nodes each layer passed through on its way to each node, according to the running agents.

    A node that switched sources reports only the last one. After crashes a path may therefore seem to form a cycle, and
    is left out. A node that had the complete layer is the root of a tree, like the registry.
    """
    # by node and layer: the uploader, and whether it had the whole layer
    uploaders: dict[tuple[str, str], tuple[str, bool]] = {}
    for agent in [each for each in agents if each.process.running]:
        for pull in reversed(await recent(agent)):
            if pull["face"] == "client" and pull["complete"] and pull["source"] in DOWNLOAD_SOURCES:
                uploaders[agent.node.name, pull["digest"]] = pull["holder"], pull["source"] != "peer_in_flight"
    through = []
    for digest in map(str, image.layers()):
        for name in (name for name, layer in uploaders if layer == digest):
            passed: list[str] = []
            uploader, whole = uploaders[name, digest]
            while uploader and uploader not in (name, *passed):
                passed.append(uploader)
                uploader, whole = ("", True) if whole else uploaders.get((uploader, digest), ("", True))
            if not uploader:
                through.append(len(passed))
    return through


async def total(agents: Sequence[Agent], name: str, **labels: str) -> float:
    return sum([await agent.metric(name, **labels) for agent in agents if agent.process.running])


def parse() -> tuple[Options, Path | None, Path | None, Path | None]:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    defaults = Options()
    for name in ("nodes", "containerds", "mbit", "spool", "zones", "kill_leaders", "cpu_percent"):
        parser.add_argument(f"--{name.replace('_', '-')}", type=int, default=getattr(defaults, name))
    parser.add_argument("--layers", type=lambda text: tuple(map(int, text.split(","))), default=defaults.layers)
    for name in ("warm", "kill_coordinator", "public", "control", "mixed", "no_pieces", "no_chains"):
        parser.add_argument(f"--{name.replace('_', '-')}", action="store_true")
    parser.add_argument("--commit", default="")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--plot", type=Path, help="plot the share of nodes with the image over time, as SVG")
    parser.add_argument("--logs", type=Path, help="save the logs, metrics and recent requests of all agents there")
    arguments = vars(parser.parse_args())
    out, plot, logs = arguments.pop("json"), arguments.pop("plot"), arguments.pop("logs")
    return Options(**arguments), out, plot, logs


if __name__ == "__main__":
    asyncio.run(main(*parse()))
