"""Measures a join into a cluster of a million pairs over real sockets: its time, its bytes and its event loop stalls.

    python -m tests.benchmark.gossip_join [--members N] [--keys-per-member N] [--keys N]

A second process, the holder, is fed the member records and sets of such a cluster. The members themselves do not run.
The measured node joins through the holder, with CURVE. In a real cluster it would compare its state with the first
neighbour that it hears from. Here only the holder runs, so the node is told to use it.

A stall is how late a sleep of one millisecond ends. Stalls are shown while joining and while the same process is idle.
On a busy machine they are mostly waits for a core, so the CPU time of the loop's thread in each sleep is shown too, as
an upper bound on how long the code blocks the loop. Objects from before the join are excluded from garbage collection,
as in the agent.
"""

import argparse
import asyncio
import gc
import json
import random
import sys
import time
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import uvloop

from gossip import ClusterSecret, Config, Member, Node
from gossip.planning.sizes import AGENT_SETTINGS
from gossip.state.epoch import Epoch
from gossip.state.membership import Claim
from gossip.state.or_set import Snapshot
from gossip.wire.messages import Deltas, Members, Sender
from mirror.p2p.cluster.keys import group_of
from tests.benchmark.figures import figure, memory_bytes, quantile
from tests.benchmark.gossip_index import content_key, sample
from tests.support.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

SECRET = ClusterSecret(b"the secret of a benchmark, of enough bytes")
EPOCH = Epoch(1, 1)
IDLE_S = 3.0
JOIN_S_MAX = 120.0
PROBE_S = 0.001
NOBODY_PORT = 9
STALL_MS = 5.0


async def main(members: int, keys_per_member: int, distinct: int) -> None:
    ports = free_ports(4)
    arguments = [str(number) for number in (*ports[:2], members, keys_per_member, distinct)]
    holder = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tests.benchmark.gossip_join",
        "--holder",
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert holder.stdin is not None
    assert holder.stdout is not None
    try:
        pairs = int(await holder.stdout.readline())
        print(f"{members} members, {pairs} pairs, {distinct} keys", flush=True)
        await join(ports, pairs)
        holder.stdin.close()
        show("of the node that it joined through", json.loads(await holder.stdout.readline()))
    finally:
        if holder.returncode is None:
            holder.kill()
        await holder.wait()


async def join(ports: list[int], pairs: int) -> None:
    """Join through the holder, and wait until all pairs have come."""
    config = Config(
        name="newcomer",
        publish_port=ports[2],
        router_port=ports[3],
        seeds=(f"127.0.0.1:{ports[1]}",),
        secret=SECRET,
    )
    async with stalls() as idle:
        await asyncio.sleep(IDLE_S)
    before, started = memory_bytes(), time.monotonic()
    async with Node(config, group_of=group_of) as node:
        run = asyncio.create_task(node.run())
        async with stalls() as joining, asyncio.timeout(JOIN_S_MAX):
            while node.gauges().pairs < pairs:
                assert not run.done(), run
                exchange = node._replica._anti_entropy
                if exchange.incoming is None:
                    exchange.compare_with("holder", node._now())
                await asyncio.sleep(0.05)
        figure("from the start until all pairs are known", time.monotonic() - started, "s", 15)
        figure("bytes received", node.counters.bytes_in / 1e6, "MB")
        figure("messages received", node.counters.messages_in, "")
        figure("memory grown by, for a pair", (memory_bytes() - before) / pairs, "B", 30)
        figure("stalls while idle, p99", quantile(idle.late_ms, 0.99), "ms")
        figure("stalls while joining, p50", quantile(joining.late_ms, 0.5), "ms")
        show("while joining", joining.figures())
        run.cancel()


async def hold(publish_port: int, router_port: int, members: int, keys_per_member: int, distinct: int) -> None:
    """Run the holder. When stdin closes, print how its event loop stalled."""
    config = Config(name="holder", publish_port=publish_port, router_port=router_port, secret=SECRET)
    async with Node(config, group_of=group_of) as node:
        await feed(node, members, keys_per_member, distinct)
        async with stalls() as measured:
            print(node.gauges().pairs, flush=True)
            await asyncio.to_thread(sys.stdin.read)
        print(json.dumps(measured.figures()), flush=True)


async def feed(
    node: Node, members: int, keys_per_member: int, distinct: int, more: list[list[bytes]] | None = None
) -> None:
    """Feed member records and snapshots to a node. The messages that it would forward are discarded.

    `more` has further keys for each member. It is emptied, so that the node alone keeps them.
    """
    rng = random.Random(1)
    keys = [content_key(rng) for _ in range(distinct)]
    feeder = Sender("feeder", EPOCH)
    for number in range(members):
        record = {"attributes": dict(AGENT_SETTINGS["attributes"]), "server_key": node.me.server_key}
        member = Member(f"member{number:04}", EPOCH, "127.0.0.1", NOBODY_PORT, NOBODY_PORT, **record)
        node._replica.receive(feeder, Members((Claim(member),)), node._now())
        own = [keys[key] for key in sample(rng, distinct, keys_per_member)]
        adds = tuple(enumerate(own + (more.pop() if more else []), 1))
        node._replica.receive(feeder, Deltas((Snapshot(member.name, EPOCH, len(adds), adds),)), node._now())
        await asyncio.sleep(0)


@dataclass
class Stalls:
    """For each sleep how late it ended, and how much CPU time the loop's thread used meanwhile."""

    late_ms: list[float] = field(default_factory=list)
    busy_ms: list[float] = field(default_factory=list)

    def figures(self) -> dict[str, list[float]]:
        """Return the 99th percentile and the maximum of each measurement."""
        measured = {"stalls": self.late_ms, "CPU time of the loop in a stall": self.busy_ms}
        return {name: [quantile(values, 0.99), max(values)] for name, values in measured.items()}


def show(what: str, figures: dict[str, list[float]]) -> None:
    for name, (p99, longest) in figures.items():
        figure(f"{name} {what}, p99", p99, "ms", STALL_MS)
        figure(f"{name} {what}, longest", longest, "ms")


@asynccontextmanager
async def stalls() -> AsyncIterator[Stalls]:
    """Measure the event loop's stalls for the duration of the block."""
    measured = Stalls()

    async def probe() -> None:
        while True:
            asked, busy = time.perf_counter(), time.thread_time()
            await asyncio.sleep(PROBE_S)
            measured.late_ms.append((time.perf_counter() - asked - PROBE_S) * 1000)
            measured.busy_ms.append((time.thread_time() - busy) * 1000)

    gc.collect()
    gc.freeze()
    task = asyncio.create_task(probe())
    try:
        yield measured
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, default=1000)
    parser.add_argument("--keys-per-member", type=int, default=1000)
    parser.add_argument("--keys", type=int, default=20_000)
    parser.add_argument("--holder", type=int, nargs=5, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.holder:
        uvloop.run(hold(*options.holder))
    else:
        uvloop.run(main(options.members, options.keys_per_member, options.keys))
