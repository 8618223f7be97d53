"""Measures how fast a gossip cluster of real processes converges after each kind of event, on loopback with CURVE.

    python -m tests.benchmark.gossip_processes [--nodes N] [--keys N] [--victims N]

It starts the nodes, adds keys, leaves them idle, kills some with SIGKILL, restarts those, and freezes and resumes some
with SIGSTOP. Finally it kills and restarts all of them, first at once and then one after another. After each step it
waits until all running nodes see exactly each other and the same keys. Polling them takes part of the time shown. A
restart of all nodes has five seconds for killing and forking, and five more to converge after the last fork.

The processes are forked from one that has imported everything. With fewer cores than nodes, starting interpreters would
otherwise take far longer than what is measured. The same is true of the 0.2 to 0.4 seconds of CPU that each node uses
to join, so the minimum time for that is shown separately. On its own machine a node needs only its own share. The run
takes about two minutes, and gives up after six.
"""

import argparse
import asyncio
import os
import signal
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

from tests.benchmark.figures import figure, quantile
from tests.integration.gossip.processes import Processes

if TYPE_CHECKING:
    from tests.integration.gossip.processes import MemberProcess

RUN_S_MAX = 360.0
STEP_S_MAX = 60.0
IDLE_S = 10.0
FREEZE_S = 15.0
RESTART_S = 5.0
PACED_S = 4.5
"""The time over which the one-by-one restarts are spread. It leaves the last nodes a moment to start."""
MEET_S = 5.0
FRESH = 10
"""Keys that each node adds in the second step."""


async def main(nodes: int, keys: int, victims: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        async with asyncio.timeout(RUN_S_MAX), Processes.of(nodes, keys, Path(directory)) as cluster:
            all_members = cluster.members
            chosen, rest = all_members[:victims], all_members[victims:]
            print(f"{nodes} processes, {keys} keys each", flush=True)

            # The fork server itself takes a moment to start.
            await chosen[0].start()
            await chosen[0].state()
            await chosen[0].stop(signal.SIGKILL)

            started = time.monotonic()
            await cluster.start(all_members)
            joined_s = await since(started, cluster, all_members)
            figure("all started at once, joined", joined_s, "s", MEET_S)
            spent(all_members)

            started = time.monotonic()
            for number, member in enumerate(all_members):
                for fresh in range(FRESH):
                    member.add(f"fresh{number}.{fresh}")
            figure(f"{nodes * FRESH} keys added at once, known to all", await since(started, cluster, all_members), "s")

            await idle(all_members)

            started = time.monotonic()
            await cluster.stop(chosen, signal.SIGKILL)
            figure(f"{victims} killed, gone everywhere", await since(started, cluster, rest), "s", 10)
            started = time.monotonic()
            await cluster.start(chosen)
            figure("the same started again, known everywhere", await since(started, cluster, all_members), "s", MEET_S)

            started = time.monotonic()
            for member in chosen:
                member.freeze()
            figure(f"{victims} frozen, gone everywhere", await since(started, cluster, rest), "s", 13)
            await asyncio.sleep(max(0.0, started + FREEZE_S - time.monotonic()))
            started = time.monotonic()
            for member in chosen:
                member.thaw()
            figure("the same going on, known everywhere", await since(started, cluster, all_members), "s", MEET_S)

            started = time.monotonic()
            await cluster.stop(all_members, signal.SIGKILL)
            await cluster.start(all_members)
            begun = time.monotonic()
            figure("all killed and begun again at once, in", begun - started, "s", RESTART_S)
            figure("the same, known everywhere after another", await since(begun, cluster, all_members), "s", MEET_S)
            spent(all_members)

            started = time.monotonic()
            for number, member in enumerate(all_members, 1):
                await member.stop(signal.SIGKILL)
                await member.start()
                await asyncio.sleep(max(0.0, started + PACED_S * number / nodes - time.monotonic()))
            begun = time.monotonic()
            figure("all killed and begun again, one after another, in", begun - started, "s", RESTART_S)
            figure("the same, known everywhere after another", await since(begun, cluster, all_members), "s", MEET_S)
            spent(all_members)


def spent(members: list[MemberProcess]) -> None:
    """Print the CPU time that the processes have used since they started."""
    spent_s = sum(member.cpu_s() for member in members)
    figure("CPU of all of them for that", spent_s, "s")
    figure("what that takes at least on this machine's cores", spent_s / (os.cpu_count() or 1), "s")


async def since(started: float, cluster: Processes, asked: list[MemberProcess]) -> float:
    """Return the seconds from `started` until the members in `asked` agree."""
    await cluster.converged(asked, STEP_S_MAX)
    return time.monotonic() - started


async def idle(members: list[MemberProcess]) -> None:
    """Print what an idle node costs."""
    before = await asyncio.gather(*(member.state() for member in members))
    cpu_before = [member.cpu_s() for member in members]
    await asyncio.sleep(IDLE_S)
    cpu = [(member.cpu_s() - start) / IDLE_S * 100 for member, start in zip(members, cpu_before, strict=True)]
    after = await asyncio.gather(*(member.state() for member in members))
    pairs = list(zip(before, after, strict=True))
    figure("idle: CPU of a node, mean", sum(cpu) / len(cpu), "% core")
    figure("idle: CPU of a node, highest", max(cpu), "% core")
    sent = [(new["bytes_out"] - old["bytes_out"]) / IDLE_S / 1000 for old, new in pairs]
    received = [(new["bytes_in"] - old["bytes_in"]) / IDLE_S / 1000 for old, new in pairs]
    figure("idle: published and sent by a node, each message once, mean", sum(sent) / len(sent), "kB/s")
    figure("idle: received by a node, mean", sum(received) / len(received), "kB/s")
    memory = [member.memory_bytes() / 1e6 for member in members]
    figure("memory (RSS) of a node, median", quantile(memory, 0.5), "MB")
    figure("memory (RSS) of a node, highest", max(memory), "MB", 75)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=50)
    parser.add_argument("--keys", type=int, default=100, help="of each node")
    parser.add_argument("--victims", type=int, default=5, help="how many are killed, and frozen")
    options = parser.parse_args()
    asyncio.run(main(options.nodes, options.keys, options.victims))
