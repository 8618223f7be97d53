"""Runs the scenes one after another on one cluster, and prints their rows of a table."""

import argparse
import asyncio
import re
import signal
import statistics
import time
from collections import defaultdict

from tests.benchmark import versus_serf
from tests.benchmark.versus_serf.cluster import SIDES, Cluster, agree
from tests.lab.network import claim
from tests.lab.process import run

PORTS = {"gossip": "29992-29993", "Serf": "7946"}
SETTLE_S = 5.0
IDLE_S = 60.0
LOSS_S = 60.0
ROUNDS = 3


def row(what: str, *samples: dict[str, float]) -> None:
    """Print each side's median, and its range if there are several samples."""
    cells = []
    for side in SIDES:
        values = [sample[side] for sample in samples]
        spread = f" ({min(values):.2f} to {max(values):.2f})" if len(values) > 1 else ""
        cells.append(f"{statistics.median(values):.2f}{spread}")
    print(f"| {what} | {' | '.join(cells)} |", flush=True)


async def idle(cluster: Cluster) -> None:
    def cpu_s(side: str) -> float:
        return statistics.mean(member.cpu_s() for member in cluster.members(side))

    rules = [f"th {end} {ports} counter accept" for ports in PORTS.values() for end in ("sport", "dport")]
    await cluster.filter("; ".join(rules))
    before = {side: cpu_s(side) for side in SIDES}
    await asyncio.sleep(IDLE_S)
    row("idle member: % of a core", {side: 100 * (cpu_s(side) - before[side]) / IDLE_S for side in SIDES})
    counters = "".join(await asyncio.gather(*(run(*each.inside("nft", "list ruleset")) for each in cluster.machines)))
    total = {s: sum(map(int, re.findall(rf"{PORTS[s]} counter packets \d+ bytes (\d+)", counters))) for s in SIDES}
    row("idle member: kB/s received", {side: total[side] / 1000 / IDLE_S / len(cluster.machines) for side in SIDES})
    row("idle member: MB", {s: statistics.mean(each.memory_mb() for each in cluster.members(s)) for s in SIDES})
    await cluster.filter()


async def update(cluster: Cluster) -> None:
    row("an update reaches all, s", *[await cluster.update(machine) for machine in cluster.machines])


async def departures(cluster: Cluster) -> None:
    """Members leave, crash and lose power in turn, and a new one joins for each."""
    results = defaultdict(list)
    for how in ("leaves", "crashes", "loses power") * ROUNDS:
        machine = cluster.machines[2]
        if how == "loses power":
            await run(*machine.inside("ip", "link", "set", "eth0", "down"))
        cluster.remove(machine, signal.SIGINT if how == "leaves" else signal.SIGKILL)
        results[f"all remove a member that {how}, s"].append(await cluster.until_agreed())
        new = await cluster.add()
        # A member lists itself once it listens, so this leaves out the start of its process.
        times = {side: [member.joined_at[new.name] for member in cluster.members(side)] for side in SIDES}
        results["all list a new member, s"].append({side: max(times[side]) - min(times[side]) for side in SIDES})
        await asyncio.sleep(SETTLE_S)
    for what, samples in results.items():
        row(what, *samples)


async def loss(cluster: Cluster) -> None:
    def failures(side: str) -> int:
        return sum(member.failures for member in cluster.members(side))

    before, samples = {side: failures(side) for side in SIDES}, []
    await cluster.filter("numgen random mod 100 < 20 drop")
    deadline = time.monotonic() + LOSS_S
    while time.monotonic() < deadline:
        samples.append(await cluster.update(cluster.machines[len(samples) % len(cluster.machines)]))
    row("20 % loss: an update reaches all, s", *samples)
    row("20 % loss: removals of healthy members", {side: failures(side) - before[side] for side in SIDES})
    await cluster.filter()


async def partition(cluster: Cluster) -> None:
    """The cluster is split in halves, of which one has both seeds."""
    middle = len(cluster.machines) // 2
    halves = cluster.machines[:middle], cluster.machines[middle:]
    rules = [f"ip saddr {{ {', '.join(each.address for each in half)} }} drop" for half in reversed(halves)]
    removed, healed = [], []
    for _ in range(ROUNDS):
        await asyncio.gather(*(each.filter(rule) for half, rule in zip(halves, rules, strict=True) for each in half))
        removed.append(await cluster.until(lambda side: all(agree(half, side) for half in halves)))
        await cluster.filter()
        healed.append(await cluster.until_agreed())
        await asyncio.sleep(4 * SETTLE_S)
    row("partition: each half removes the other, s", *removed)
    row("after the partition: all list each other, s", *healed)


SCENES = {scene.__name__: scene for scene in (idle, update, departures, loss, partition)}


async def main(serf: str, members: int, scenes: list[str]) -> None:
    print((await run(serf, "version")).splitlines()[0], f"and gossip, with {members} members")
    print(f"| | {' | '.join(SIDES)} |\n|---|---|---|", flush=True)
    with claim() as network:
        cluster = Cluster(network, serf)
        try:
            for _ in range(members):
                await cluster.add()
            for scene in scenes:
                await asyncio.sleep(2 * SETTLE_S)
                await SCENES[scene](cluster)
        finally:
            await cluster.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=versus_serf.__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--serf", required=True, metavar="BINARY")
    parser.add_argument("--members", type=int, default=12)
    parser.add_argument("scenes", nargs="*", default=list(SCENES), help=", ".join(SCENES))
    options = parser.parse_args()
    if options.members < 3 or not set(options.scenes) <= SCENES.keys():
        parser.error(f"use at least 3 members, and scenes from: {', '.join(SCENES)}")
    asyncio.run(main(options.serf, options.members, options.scenes))
