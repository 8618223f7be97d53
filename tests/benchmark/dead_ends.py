"""Measures how much longer a pull takes through the mirror when something on its path does not respond.

    python -m tests.benchmark.dead_ends [--rounds N] [SITUATION ...]

Three agents run, each in its own network namespace. Two have some images, and the third pulls them one after another:
one before the fault, a first one after it, and three more. The client behaves like a runtime
(`tests.benchmark.herd_client`). As the baseline, it pulls the same image directly from the registry just before and
just after.

An image has 12 small layers. Figures are medians of all rounds. The pull before the fault is the control, since it also
includes the effect of the machine's other work. Needs root and the lab's tools.
"""

import argparse
import asyncio
import statistics
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import orjson

from mirror.p2p.coordination.claims import YOUNG_S
from tests.benchmark.figures import figure
from tests.integration.agents import CLIENT_PORT, READY_TIMEOUT_S, ROOT, ROUTER_PORT, Agent, all_met
from tests.lab import Image, Lab, Node, Registry
from tests.lab.process import run

LAYERS = [100_000] * 12
FIRST_S_MAX = 1.0
"""The budget for the extra time of the first pull after the fault."""
NEXT_S_MAX = 0.2
"""The budget for the extra time of the later pulls."""
SETTLE_S = YOUNG_S + 0.5
"""Agents that have just started first check for an existing leader, a delay that this benchmark must exclude."""
LARGE_PACKET_BYTES = 1000
SLOW = "1600kbit"
"""200 kB/s."""
NEXT_TO_NOTHING = "160kbit"
"""20 kB/s."""
IMAGES = 5
DNS = "127.0.0.53"


@dataclass
class Scene:
    """The agents of one situation. `taker` pulls. If there is only one holder, it is `one`."""

    lab: Lab
    one: Agent
    two: Agent
    taker: Agent

    @property
    def agents(self) -> list[Agent]:
        return [self.one, self.two, self.taker]


async def drop(node: Node, *packets: str) -> None:
    """Drop the node's incoming packets that match these iptables arguments."""
    await node.run("iptables", "-A", "INPUT", *packets, "-j", "DROP")


async def nothing(_: Scene) -> None:
    """Inject no fault."""


async def lose_power(scene: Scene) -> None:
    await run("ip", "link", "set", scene.one.node.link, "down")


async def crash(scene: Scene) -> None:
    await scene.one.process.kill()


def block(port: int) -> Callable[[Scene], Awaitable[None]]:
    async def firewall(scene: Scene) -> None:
        for agent in scene.agents:
            await drop(agent.node, "-p", "tcp", "--dport", str(port))

    return firewall


async def partition_one_way(scene: Scene) -> None:
    """Block connections from the pulling node to the others. They can still connect to it."""
    for agent in (scene.one, scene.two):
        await drop(agent.node, "-p", "tcp", "-s", scene.taker.node.address, "--dport", "29991:29993")


async def lose_large_packets(scene: Scene) -> None:
    """Drop large packets between nodes, but not those from the registry."""
    size = ("-m", "length", "--length", f"{LARGE_PACKET_BYTES}:")
    for agent in scene.agents:
        await drop(agent.node, "-i", "eth0", "!", "-s", scene.lab.gateway, *size)


def limit(rate: str) -> tuple[str, ...]:
    return "root", "tbf", "rate", rate, "burst", "16kb", "latency", "400ms"


async def slow_link(scene: Scene) -> None:
    """Slow down all traffic to the pulling node, including gossip."""
    await run("tc", "qdisc", "add", "dev", scene.taker.node.link, *limit(SLOW))


async def slow_registry(scene: Scene) -> None:
    """Slow down only the traffic from the registry to the pulling node."""
    link = scene.taker.node.link
    await run("tc", "qdisc", "add", "dev", link, "root", "handle", "1:", "htb")
    await run("tc", "class", "add", "dev", link, "parent", "1:", "classid", "1:1", "htb", "rate", "10gbit")
    await run("tc", "qdisc", "add", "dev", link, "parent", "1:1", *limit(SLOW)[1:])
    source = ("match", "ip", "src", f"{scene.lab.gateway}/32")
    await run("tc", "filter", "add", "dev", link, "protocol", "ip", "parent", "1:", "u32", *source, "flowid", "1:1")


async def slow_holder(scene: Scene) -> None:
    """Limit the holder's uplink to a trickle."""
    await scene.one.node.run("tc", "qdisc", "add", "dev", "eth0", *limit(NEXT_TO_NOTHING))


async def repair(scene: Scene) -> None:
    for agent in scene.agents:
        await agent.process.kill()
        await run("ip", "link", "set", agent.node.link, "up")
        await agent.node.run("iptables", "-F", "INPUT")
    if "tbf" in await run("tc", "qdisc", "show", "dev", scene.taker.node.link):
        await run("tc", "qdisc", "del", "dev", scene.taker.node.link, "root")
    if "tbf" in await scene.one.node.run("tc", "qdisc", "show", "dev", "eth0"):
        await scene.one.node.run("tc", "qdisc", "del", "dev", "eth0", "root")


@dataclass(frozen=True)
class Situation:
    """One fault scenario, in which `holders` of the agents have the images.

    With `named`, the agents look up the registry's name at a DNS server that never responds.
    """

    name: str
    happens: Callable[[Scene], Awaitable[None]]
    holders: int = 2
    named: bool = False


SITUATIONS = (
    Situation("nothing", nothing),
    Situation("nobody-has-it", nothing, holders=0),
    Situation("power-loss", lose_power, holders=1),
    Situation("crash", crash, holders=1),
    Situation("peer-port-blocked", block(29991)),
    Situation("publish-port-blocked", block(29992)),
    Situation("router-port-blocked", block(29993)),
    Situation("one-way", partition_one_way),
    Situation("large-packets-lost", lose_large_packets),
    Situation("slow-holder", slow_holder, holders=1),
    Situation("dns-silent", nothing, holders=0, named=True),
    Situation("slow-registry", slow_registry, holders=0),
    Situation("slow-link", slow_link, holders=0),
)


async def pull(node: Node, mirror: str, registry: Registry, image: Image) -> float:
    """Return the seconds that a pull takes from the URL `mirror`, which may be the registry itself."""
    repository, _, tag = image.name.partition("/")[2].partition(":")
    client = (sys.executable, "-m", "tests.benchmark.herd_client", mirror, registry.name, repository, tag, "0")
    environment = {"PYTHONPATH": str(ROOT), "HERD_REGISTRY": registry.url}
    return float(orjson.loads(await node.run(*client, environment=environment))["took_s"])


def agent(node: Node, seeds: str, registry: Registry, *, keeps: bool, named: bool) -> Agent:
    """Create an agent. With `keeps` it stores what its client pulls. Otherwise it stores nothing, as under a
    runtime.
    """
    layout = node.directory / ("kept" if keeps else "passed")
    extra = ["--store", "oci-layout", "--layout-dir", str(layout), "--layout-bytes-max", "1G" if keeps else "0"]
    if not named:
        return Agent(node, seeds, [registry], extra)
    resolver = node.directory / "resolv.conf"
    resolver.write_text(f"nameserver {DNS}\n")
    port = registry.address.rpartition(":")[2]
    extra += ["--registries", f"{registry.name}=http://registry.example:{port}"]
    within = ("unshare", "--mount", "sh", "-c", f'mount --bind {resolver} /etc/resolv.conf && exec "$@"', "sh")
    return Agent(node, seeds, [registry], extra, within=within)


@dataclass(frozen=True)
class Longer:
    """The extra seconds of each pull: `well` before the fault, the `first` after it, and the `next` ones."""

    well: list[float]
    first: float
    next: list[float]


async def measure(lab: Lab, registry: Registry, images: list[Image], situation: Situation) -> Longer:
    """Run one round, with newly started agents."""
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in lab.nodes)
    one, two, taker = lab.nodes
    scene = Scene(
        lab,
        agent(one, seeds, registry, keeps=situation.holders > 0, named=situation.named),
        agent(two, seeds, registry, keeps=situation.holders > 1, named=situation.named),
        agent(taker, seeds, registry, keeps=False, named=situation.named),
    )
    if situation.named:
        await drop(taker, "-p", "udp", "-d", DNS)
    try:
        await asyncio.gather(*(each.start(READY_TIMEOUT_S) for each in scene.agents))
        await all_met(scene.agents)
        await asyncio.sleep(SETTLE_S)
        longer, breaks = [], 0 if situation.named else 1
        for number, image in enumerate(images):
            before = await pull(taker, registry.url, registry, image)
            if number == breaks:
                await situation.happens(scene)
            through = await pull(taker, f"http://127.0.0.1:{CLIENT_PORT}", registry, image)
            after = await pull(taker, registry.url, registry, image)
            longer.append(through - (after if number == breaks else (before + after) / 2))
        return Longer(longer[:breaks], longer[breaks], longer[breaks + 1 :])
    finally:
        await repair(scene)


async def main(situations: list[Situation], rounds: int) -> None:
    async with Lab.open() as lab:
        registry = await lab.add_registry()
        nodes = await lab.add_machines(3)
        images = [await registry.publish(f"lib/app{number}:v1", LAYERS) for number in range(IMAGES)]
        for node in nodes[:2]:
            holder = agent(node, "", registry, keeps=True, named=False)
            await holder.start(READY_TIMEOUT_S)
            for image in images:
                await pull(node, f"http://127.0.0.1:{CLIENT_PORT}", registry, image)
            await holder.process.stop()
        for situation in situations:
            took = [await measure(lab, registry, images, situation) for _ in range(rounds)]
            if well := [longer for each in took for longer in each.well]:
                figure(f"{situation.name}: while all is well a pull takes longer by", statistics.median(well), "s")
            first = statistics.median(each.first for each in took)
            following = statistics.median(longer for each in took for longer in each.next)
            figure(f"{situation.name}: the first pull after it takes longer by", first, "s", FIRST_S_MAX)
            figure(f"{situation.name}: those that follow", following, "s", NEXT_S_MAX)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("situations", nargs="*", metavar="SITUATION", help=", ".join(each.name for each in SITUATIONS))
    options = parser.parse_args()
    unknown = set(options.situations) - {each.name for each in SITUATIONS}
    if unknown:
        parser.error(f"no such situation: {', '.join(sorted(unknown))}")
    chosen = [each for each in SITUATIONS if not options.situations or each.name in options.situations]
    asyncio.run(main(chosen, options.rounds))
