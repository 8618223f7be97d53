"""Measures what an idle agent costs in memory, CPU, gossip traffic and scrape time, and compares that with the budget.

Several agents run in one cluster with all features on. One of them is measured for `--seconds`, first alone and then
with a client on its live feed, as with an open page. There is no baseline: the budget is what operators are promised.
CPU is the process's user and kernel time, which stays accurate on a busy machine, unlike the scrape time.

    python -m tests.benchmark.idle [--agents N] [--seconds N]
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Final

import aiohttp

from mirror.commands.demo.scene import Agent, running_agents
from tests.benchmark.figures import figure
from tests.lab.control_group import cpu_s

MEMORY_BYTES_MAX: Final = 80_000_000
CPU_MAX: Final = 0.005
SCRAPE_S_MAX: Final = 0.020
SCRAPES: Final = 20
SETTLE_S: Final = 25.0
"""By this time an agent has loaded everything that it loads without a request."""
GOSSIP: Final = "skvaller_gossip_bytes_in_total"


def resident_bytes(pid: int) -> int:
    """Return a process's resident memory."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def library_bytes(name: str) -> int:
    """Return how much memory importing a library adds to what every agent needs."""
    code = f"""
import mirror.app
from pathlib import Path
before = Path("/proc/self/statm").read_text()
import {name}
print(int(Path("/proc/self/statm").read_text().split()[1]) - int(before.split()[1]))
"""
    printed = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout
    return int(printed) * os.sysconf("SC_PAGE_SIZE")


async def share_of_core(pid: int, seconds: float) -> float:
    """Return the share of a core that a process uses over `seconds`."""
    used, began = cpu_s(pid), time.monotonic()
    await asyncio.sleep(seconds)
    return (cpu_s(pid) - used) / (time.monotonic() - began)


async def scrape_s(session: aiohttp.ClientSession, url: str) -> tuple[float, int]:
    """Return the median time of several scrapes, and the size of one."""
    took, size = [], 0
    for _ in range(SCRAPES):
        began = time.monotonic()
        async with session.get(f"{url}/metrics") as response:
            size = len(await response.read())
        took.append(time.monotonic() - began)
    return median(took), size


async def gossip_bytes_per_s(agent: Agent, seconds: float) -> float:
    """Return the rate of gossip traffic that an agent receives over `seconds`."""
    async with aiohttp.ClientSession() as session:
        before = await agent.gauge(session, GOSSIP) or 0.0
        await asyncio.sleep(seconds)
        return ((await agent.gauge(session, GOSSIP) or 0.0) - before) / seconds


async def measure(count: int, seconds: float) -> None:
    """Measure and print."""
    with tempfile.TemporaryDirectory(prefix="skvaller-idle-") as directory:
        names = [f"agent{number}" for number in range(count)]
        async with running_agents(names, Path(directory), "http://127.0.0.1:1") as agents:
            agent = agents[0]
            assert agent.pid is not None
            await asyncio.sleep(SETTLE_S)
            cpu, gossip = await asyncio.gather(share_of_core(agent.pid, seconds), gossip_bytes_per_s(agent, seconds))
            figure("CPU, share of a core", 100 * cpu, "%", 100 * CPU_MAX)
            figure("gossip received", gossip / 1000, "kB/s")
            async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None)) as session:
                took_s, size = await scrape_s(session, agent.metrics_url)
                figure("a scrape, median", 1000 * took_s, "ms", 1000 * SCRAPE_S_MAX)
                figure("its size", size / 1000, "kB")
                async with session.get(f"{agent.url}/-/api/events"):
                    figure("CPU with an open page", 100 * await share_of_core(agent.pid, seconds), "%")
            figure("memory, resident", resident_bytes(agent.pid) / 1e6, "MB", MEMORY_BYTES_MAX / 1e6)
            figure("more to ask containerd (grpc)", library_bytes("grpc, google.protobuf.empty_pb2") / 1e6, "MB")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="What an idle agent costs.")
    parser.add_argument("--agents", type=int, default=3, help="the number of agents [default: %(default)s]")
    parser.add_argument("--seconds", type=float, default=20.0, help="how long to measure [default: %(default)s]")
    options = parser.parse_args()
    asyncio.run(measure(options.agents, options.seconds))
