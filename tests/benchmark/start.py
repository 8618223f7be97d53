"""Measures how long an agent takes to become ready, with little CPU and very many objects in containerd.

The baseline is an agent with few objects. They run one after the other, each limited to `--cpu` of a core by a cgroup,
which needs root. containerd itself does not run, since the agent needs only its content directory to start.

    python -m tests.benchmark.start [--objects N] [--cpu PART]
"""

import argparse
import asyncio
import hashlib
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import aiohttp

from mirror.p2p.cluster.advertisement_limit import ELEMENTS_MAX
from tests.benchmark.figures import figure
from tests.benchmark.idle import resident_bytes
from tests.lab.control_group import cpu_s, cpu_share
from tests.support.ports import free_port

READY_S_MAX: Final = 10.0
FEW: Final = 10
PORTS: Final = ("client", "peer", "publish", "router", "metrics")
LISTED_S_MAX: Final = 300.0


def make_objects(directory: Path, count: int) -> None:
    """Fill a content directory with empty files."""
    blobs = directory / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    for number in range(count):
        (blobs / hashlib.sha256(b"%d" % number).hexdigest()).touch()


def known_keys(metrics: str) -> float:
    return sum(float(line.split()[1]) for line in metrics.splitlines() if line.startswith("skvaller_gossip_keys "))


async def gets(session: aiohttp.ClientSession, url: str) -> str | None:
    """Return a page's text, or None unless the response is 200."""
    try:
        async with session.get(url) as response:
            return await response.text() if response.status == 200 else None
    except aiohttp.ClientError:
        return None


async def measure(objects: int, cpu: float) -> None:
    """Start one agent, and print how long it takes."""
    with tempfile.TemporaryDirectory(prefix="skvaller-start-") as name:
        directory = Path(name)
        make_objects(directory, objects)
        ports = {port: free_port() for port in PORTS}
        flags = [text for port, number in ports.items() for text in (f"--{port}-port", str(number))]
        places = {
            "containerd-content-dir": directory,
            "containerd-socket": directory / "none.sock",
            "spool-dir": directory / "spool",
            "epoch-file": directory / "epoch",
            "registries-dir": directory / "certs.d",
        }
        flags += [text for place, path in places.items() for text in (f"--{place}", str(path))]
        # Compile the bytecode in advance, as an installation does, so that the measured start does not compile.
        environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
        environment["PYTHONPYCACHEPREFIX"] = str(Path(tempfile.gettempdir()) / "skvaller-start-bytecode")
        command = (sys.executable, "-m", "mirror", "serve", "--name", "agent", "--store", "containerd", *flags)
        compiling = await asyncio.create_subprocess_exec(
            sys.executable, "-c", "import mirror.cli, mirror.commands.serve, mirror.app", env=environment
        )
        await compiling.wait()
        began = time.monotonic()
        agent = await asyncio.create_subprocess_exec(*command, env=environment, stderr=asyncio.subprocess.DEVNULL)
        try:
            with cpu_share(agent.pid, cpu):
                async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=60)) as session:
                    while await gets(session, f"http://127.0.0.1:{ports['client']}/readyz") is None:
                        assert agent.returncode is None
                        await asyncio.sleep(0.02)
                    took_s, used_s = time.monotonic() - began, cpu_s(agent.pid)
                    figure(f"{objects:,} objects: ready after", took_s, "s", READY_S_MAX)
                    figure("CPU until then", used_s, "s")
                    url = f"http://127.0.0.1:{ports['metrics']}/metrics"
                    async with asyncio.timeout(LISTED_S_MAX):
                        while known_keys(await gets(session, url) or "") < min(objects, ELEMENTS_MAX):
                            await asyncio.sleep(1)
                    figure("all of them advertised after", time.monotonic() - began, "s")
                    figure("memory, resident", resident_bytes(agent.pid) / 1e6, "MB")
        finally:
            agent.kill()
            await agent.wait()


async def compare(objects: int, cpu: float) -> None:
    """Measure with few objects, then with many."""
    for count in (FEW, objects):
        await measure(count, cpu)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="How long an agent takes to start.")
    parser.add_argument("--objects", type=int, default=100_000, help="the number of objects [default: %(default)s]")
    parser.add_argument("--cpu", type=float, default=0.05, help="the part of a core [default: %(default)s]")
    options = parser.parse_args()
    asyncio.run(compare(options.objects, options.cpu))
