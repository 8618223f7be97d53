"""The faults of a storm. Each is a context manager that starts the fault on entry and repairs it on exit.

Only the registry and uplink faults affect the path from a node's containerd to the registry, and they hit the control
node too. So every pull that works without the mirror must also work with it.
"""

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
"""By how many bytes the runtime's full disk is too small for the image."""
DESCRIPTORS_MAX = 4096
LARGE_PACKET_BYTES = 1000


@asynccontextmanager
async def killed(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """An agent is killed, and its supervisor starts it again."""
    agent = scene.victim(rng)
    await agent.process.kill()
    starting = asyncio.create_task(agent.start())
    yield
    await starting


@asynccontextmanager
async def frozen(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """An agent freezes for a few seconds, with its ports open."""
    agent = scene.victim(rng)
    agent.process.pause()
    thaw = asyncio.get_running_loop().call_later(rng.uniform(0.5, FROZEN_S_MAX), agent.process.resume)
    try:
        yield
    finally:
        thaw.cancel()
        agent.process.resume()


@asynccontextmanager
async def partitioned(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """Some nodes cannot reach the others; both sides reach the registry."""
    cut = rng.sample(scene.agents, rng.randint(1, len(scene.agents) // 2))
    others = ", ".join(agent.node.address for agent in scene.agents if agent not in cut)
    async with _dropping(cut, f"ip saddr {{ {others} }}"):
        yield


@asynccontextmanager
async def port_blocked(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """A firewall drops the packets for one of the ports between nodes, on all nodes or on one."""
    port = rng.choice([PEER_PORT, PEER_PORT, PUBLISH_PORT, ROUTER_PORT])
    where = rng.choice([scene.agents, [rng.choice(scene.agents)]])
    async with _dropping(where, f"tcp dport {port}"):
        yield


@asynccontextmanager
async def large_packets_dropped(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """Only small packets pass between the nodes, as with a wrong MTU."""
    nodes = ", ".join(agent.node.address for agent in scene.agents)
    async with _dropping(scene.agents, f"ip saddr {{ {nodes} }} meta length > {LARGE_PACKET_BYTES}"):
        yield


@asynccontextmanager
async def disk_full(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """The disk of an agent's spool and epoch file is full, and the agent may have to start on it."""
    agent = scene.victim(rng)
    with _filled(Path(small_disk(agent), "ballast")):
        if rng.random() < 0.5:
            await agent.process.kill()
            await agent.start()
        yield


@asynccontextmanager
async def all_disks_full(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """The disk of every agent's spool is full."""
    with ExitStack() as stack:
        for agent in scene.agents:
            stack.enter_context(_filled(Path(small_disk(agent), "logs")))
        yield


@asynccontextmanager
async def runtime_disk_was_full(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """A pull has just failed near its end because the runtime's disk was full, and now there is space again."""
    node = rng.choice([agent.node for agent in scene.agents if agent not in scene.holders])
    size = shutil.disk_usage(node.content_dir).used + sum(scene.image.layers().values()) - MISSING_BYTES
    await run("mount", "-o", f"remount,size={size}", node.content_dir)
    with suppress(PullError):
        await node.pull(scene.image.name)
    await run("mount", "-o", f"remount,size={RUNTIME_DISK}", node.content_dir)
    await asyncio.sleep(2 * COMMIT_S)
    yield


@asynccontextmanager
async def uplink_lost(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """Each node loses its route to the registry in the middle of a layer, and all routes are back some seconds later.

    A quota on the bytes from the registry decides the moment. Either the packets vanish, or the node gets "host
    unreachable". The latter is used only for images with one layer, because it fails a pull that needs a new connection
    with or without the mirror.
    """
    layers, table = scene.image.layers(), f"storm-{secrets.token_hex(4)}"
    host, _, port = scene.registry.address.rpartition(":")
    after_bytes = int(max(layers.values()) * rng.uniform(0.2, 0.8))
    lost = "reject with icmp type host-unreachable" if len(layers) == 1 and rng.random() < 0.75 else "drop"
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

    restoring = asyncio.create_task(restore(rng.uniform(*UPLINK_LOST_S)))
    yield
    await restoring


@asynccontextmanager
async def few_descriptors(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """An agent can open only a few more files and connections."""
    agent, free = scene.victim(rng), rng.randint(0, 12)
    pid = agent.process.pid
    used = {int(each.name) for each in Path(f"/proc/{pid}/fd").iterdir()}
    # The limit must cover the open descriptors, because `poll` fails if it is given more of them than the limit.
    limits = range(len(used), DESCRIPTORS_MAX)
    limit = next(limit for limit in limits if limit - sum(each < limit for each in used) >= free)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, DESCRIPTORS_MAX))
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (DESCRIPTORS_MAX, DESCRIPTORS_MAX))


@asynccontextmanager
async def few_threads(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """An agent can start at most two more threads."""
    with task_limit(scene.victim(rng).process.pid, rng.randint(0, 2)):
        yield


@asynccontextmanager
async def file_truncated(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """On a node that has the image, one of its files loses its end or all of its content."""
    if not scene.holders:
        yield
        return
    agent = rng.choice(scene.holders)
    digest = rng.choice(sorted(scene.image.objects()))
    file = agent.node.content_dir / "blobs" / digest.algorithm / digest.hex
    os.truncate(file, int(file.stat().st_size * rng.choice([0, 0.5, 0.99])))
    yield
    scene.holders.remove(agent)
    await agent.node.remove(scene.image.name)


@asynccontextmanager
async def registry_refuses(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """The registry responds with an error, either to all clients or only to the agents."""
    status = rng.choice([429, 500, 502, 503])
    headers = rng.choice([{}, {"Retry-After": "3600"}]) if status in {429, 503} else {}
    with scene.registry.refusing(status, headers, rng.choice(["", "skvaller"])):
        yield


@asynccontextmanager
async def agents_refused_midway(scene: Scene, rng: Random) -> AsyncGenerator[None]:
    """While layers arrive, the registry starts to answer the agents' further requests with an error."""
    with scene.registry.refusing(rng.choice([429, 500, 503]), {}, "skvaller"):
        yield


@asynccontextmanager
async def registry_down(scene: Scene, rng: Random) -> AsyncGenerator[None]:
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
"""Faults that start before the pulls, in this order, so that they affect pulls with and without the mirror alike."""


def possible() -> list[str]:
    """Return the faults that this machine can inject."""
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
    """Silently drop the incoming packets that match `packets` on these nodes."""
    table = f"storm-{secrets.token_hex(4)}"
    rules = f"add table inet {table}; add chain inet {table} in {{ type filter hook input priority 0; }}; "
    for agent in agents:
        await agent.node.run("nft", f"{rules} add rule inet {table} in {packets} drop")
    try:
        yield
    finally:
        for agent in agents:
            await agent.node.run("nft", f"delete table inet {table}")
