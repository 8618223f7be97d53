"""What goes wrong in a storm. Each fault is a context: it begins, pulls go on, and it is mended.

Only the faults of the registry and of the uplink touch the way from a node's containerd to the registry, and the
control group meets those too. So whatever works without the mirror has to work with it.
"""

from __future__ import annotations

import asyncio
import os
import resource
import secrets
import shutil
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from random import Random

from mirror.p2p.peers.quarantine import COMMIT_S
from tests.integration.agents import PEER_PORT, PUBLISH_PORT, ROUTER_PORT, Agent
from tests.lab import PullError
from tests.lab.control_group import can_limit, task_limit
from tests.lab.process import run
from tests.storm.scene import RUNTIME_DISK, Scene, small_disk

Fault = Callable[[Scene, Random], AbstractAsyncContextManager[None]]

FROZEN_S_MAX = 4.0
UPLINK_LOST_S = (4.0, 10.0)
MISSING_BYTES = 200_000
"""How much too small a runtime's full disk is for the image."""
DESCRIPTORS_MAX = 4096
LARGE_PACKET_BYTES = 1000


@asynccontextmanager
async def killed(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """An agent is killed, and its supervisor starts it again."""
    agent = scene.victim(chance)
    await agent.process.kill()
    starting = asyncio.create_task(agent.start())
    yield
    await starting


@asynccontextmanager
async def frozen(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """An agent stands still for some seconds, with its ports open."""
    agent = scene.victim(chance)
    agent.process.pause()
    thaw = asyncio.get_running_loop().call_later(chance.uniform(0.5, FROZEN_S_MAX), agent.process.resume)
    try:
        yield
    finally:
        thaw.cancel()
        agent.process.resume()


@asynccontextmanager
async def partitioned(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """Some nodes cannot reach the others; both sides reach the registry."""
    cut = chance.sample(scene.agents, chance.randint(1, len(scene.agents) // 2))
    others = ", ".join(agent.node.address for agent in scene.agents if agent not in cut)
    async with _dropping(cut, f"ip saddr {{ {others} }}"):
        yield


@asynccontextmanager
async def port_blocked(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """A firewall drops what comes for one of the ports between nodes, everywhere or at one node."""
    port = chance.choice([PEER_PORT, PEER_PORT, PUBLISH_PORT, ROUTER_PORT])
    where = chance.choice([scene.agents, [chance.choice(scene.agents)]])
    async with _dropping(where, f"tcp dport {port}"):
        yield


@asynccontextmanager
async def large_packets_dropped(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """Only small packets pass between the nodes, as with a wrong MTU."""
    nodes = ", ".join(agent.node.address for agent in scene.agents)
    async with _dropping(scene.agents, f"ip saddr {{ {nodes} }} meta length > {LARGE_PACKET_BYTES}"):
        yield


@asynccontextmanager
async def disk_full(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """The disk of an agent's spool and epoch file is full, and the agent may have to start on it."""
    agent = scene.victim(chance)
    with _filled(Path(small_disk(agent), "ballast")):
        if chance.random() < 0.5:
            await agent.process.kill()
            await agent.start()
        yield


@asynccontextmanager
async def all_disks_full(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """The disk of every agent's spool is full."""
    with ExitStack() as stack:
        for agent in scene.agents:
            stack.enter_context(_filled(Path(small_disk(agent), "logs")))
        yield


@asynccontextmanager
async def runtime_disk_was_full(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """A pull has just failed near its end because the runtime's disk was full, and now there is space again."""
    node = chance.choice([agent.node for agent in scene.agents if agent not in scene.holders])
    size = shutil.disk_usage(node.content_dir).used + sum(scene.image.layers().values()) - MISSING_BYTES
    await run("mount", "-o", f"remount,size={size}", node.content_dir)
    with suppress(PullError):
        await node.pull(scene.image.name)
    await run("mount", "-o", f"remount,size={RUNTIME_DISK}", node.content_dir)
    await asyncio.sleep(2 * COMMIT_S)
    yield


@asynccontextmanager
async def uplink_lost(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """Each node loses its route to the registry in the middle of a layer, and all routes are back some seconds later.

    A quota on the bytes from the registry decides the moment. The packets vanish, or the node gets "host unreachable".
    That is only for images with one layer: a pull that needs a new connection then fails with or without the mirror.
    """
    layers, table = scene.image.layers(), f"storm-{secrets.token_hex(4)}"
    host, _, port = scene.registry.address.rpartition(":")
    after_bytes = int(max(layers.values()) * chance.uniform(0.2, 0.8))
    lost = "reject with icmp type host-unreachable" if len(layers) == 1 and chance.random() < 0.75 else "drop"
    rules = f"""table ip {table} {{
        quota before {{ over {after_bytes} bytes; }}
        chain down {{ type filter hook input priority 0; ip saddr {host} tcp sport {port} quota name before drop; }}
        chain up {{ type filter hook output priority 0; ip daddr {host} tcp dport {port} quota name before {lost}; }}
    }}"""
    nodes = [scene.control, *(agent.node for agent in scene.agents)]
    await asyncio.gather(*(node.run("nft", rules) for node in nodes))

    async def restore(seconds: float) -> None:
        await asyncio.sleep(seconds)
        await asyncio.gather(*(node.run("nft", f"delete table ip {table}") for node in nodes))

    restoring = asyncio.create_task(restore(chance.uniform(*UPLINK_LOST_S)))
    yield
    await restoring


@asynccontextmanager
async def few_descriptors(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """An agent can open only some files and connections more."""
    agent, free = scene.victim(chance), chance.randint(0, 12)
    pid = agent.process.pid
    used = {int(each.name) for each in Path(f"/proc/{pid}/fd").iterdir()}
    # Not fewer than it has open: `poll` fails with a limit below the number of what it is asked about.
    limits = range(len(used), DESCRIPTORS_MAX)
    limit = next(limit for limit in limits if limit - sum(each < limit for each in used) >= free)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, DESCRIPTORS_MAX))
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (DESCRIPTORS_MAX, DESCRIPTORS_MAX))


@asynccontextmanager
async def few_threads(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """An agent can start no more threads, or one or two."""
    with task_limit(scene.victim(chance).process.pid, chance.randint(0, 2)):
        yield


@asynccontextmanager
async def file_truncated(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """A node that has the image lost the end of one of its files, or all of it."""
    if not scene.holders:
        yield
        return
    agent = chance.choice(scene.holders)
    digest = chance.choice(sorted(scene.image.objects()))
    file = agent.node.content_dir / "blobs" / digest.algorithm / digest.hex
    os.truncate(file, int(file.stat().st_size * chance.choice([0, 0.5, 0.99])))
    yield
    scene.holders.remove(agent)
    await agent.node.remove(scene.image.name)


@asynccontextmanager
async def registry_refuses(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """The registry answers everybody with an error, or only the agents."""
    status = chance.choice([429, 500, 502, 503])
    headers = chance.choice([{}, {"Retry-After": "3600"}]) if status in {429, 503} else {}
    with scene.registry.refusing(status, headers, chance.choice(["", "skvaller"])):
        yield


@asynccontextmanager
async def agents_refused_midway(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """While layers arrive, the registry starts to answer the agents' further requests with an error."""
    with scene.registry.refusing(chance.choice([429, 500, 503]), {}, "skvaller"):
        yield


@asynccontextmanager
async def registry_down(scene: Scene, chance: Random) -> AsyncGenerator[None]:
    """The registry refuses connections."""
    await scene.registry.stop()
    yield
    await scene.registry.start()


FAULTS: dict[str, Fault] = {
    "killed": killed,
    "frozen": frozen,
    "partitioned": partitioned,
    "port blocked": port_blocked,
    "large packets dropped": large_packets_dropped,
    "disk full": disk_full,
    "all disks full": all_disks_full,
    "runtime disk was full": runtime_disk_was_full,
    "few descriptors": few_descriptors,
    "few threads": few_threads,
    "file truncated": file_truncated,
    "registry refuses": registry_refuses,
    "agents refused midway": agents_refused_midway,
    "registry down": registry_down,
    "uplink lost": uplink_lost,
}
LASTING = (
    "all disks full",
    "runtime disk was full",
    "file truncated",
    "registry refuses",
    "registry down",
    "uplink lost",
)
"""They begin before the pulls, in this order, so that the pulls with and without the mirror meet the same."""


def possible() -> list[str]:
    """The faults that can be made on this machine."""
    return [name for name in FAULTS if name != "few threads" or can_limit("pids")]


@contextmanager
def _filled(ballast: Path) -> Iterator[None]:
    """Fill the disk with this file."""
    with suppress(OSError), ballast.open("wb", buffering=0) as file:
        while file.write(bytes(65536)):
            pass
    try:
        yield
    finally:
        ballast.unlink(missing_ok=True)


@asynccontextmanager
async def _dropping(agents: list[Agent], packets: str) -> AsyncGenerator[None]:
    """Let these nodes lose the packets that come to them and match, without a word."""
    table = f"storm-{secrets.token_hex(4)}"
    rules = f"add table inet {table}; add chain inet {table} in {{ type filter hook input priority 0; }}; "
    for agent in agents:
        await agent.node.run("nft", f"{rules} add rule inet {table} in {packets} drop")
    try:
        yield
    finally:
        for agent in agents:
            await agent.node.run("nft", f"delete table inet {table}")
