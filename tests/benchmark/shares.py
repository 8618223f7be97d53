"""Where the CPU of an agent goes: while it serves small objects, its own or new ones, or has nothing to do.

    python -m tests.benchmark.shares [manifest | blob | new | first | herd | idle] [--seconds N]

The agent's stack is looked at every few milliseconds of CPU. Each look counts for the innermost part of the product
that is on it; what other threads do counts for the event loop. `new` asks one of three agents for manifests that nobody
has, and counts what all three do. In `herd` eight nodes with links of 50 Mbit/s pull an image of 60 MB at once. In
`first` a containerd pulls new images of 12 small layers. Needs root and gcc, but not for `idle`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import tempfile
import time
from collections import Counter
from pathlib import Path

from mirror.demo.scene import running_agents
from tests.benchmark import first_pull, one_manifest
from tests.benchmark.herd import limit
from tests.benchmark.measure import (
    MEGABYTE,
    ROOT,
    agent,
    compile_c,
    download,
    in_quiet_network,
    make_blob,
    make_manifest,
    workshop,
)
from tests.integration.agents import start_agents
from tests.lab import Lab

SAMPLER = """
import atexit, collections, json, os, signal, sys, threading

counts = collections.Counter()

def look(_signal, frame):
    files = []
    while frame is not None:
        files.append(frame.f_code.co_filename)
        frame = frame.f_back
    counts["|".join(files)] += 1

def write():
    signal.setitimer(signal.ITIMER_PROF, 0)
    with open(os.path.join({directory!r}, f"{{os.getpid()}}.json"), "w") as file:
        json.dump(counts, file)

if "serve" in sys.orig_argv:
    signal.signal(signal.SIGPROF, look)
    atexit.register(write)
    timer = threading.Timer({after_s}, signal.setitimer, (signal.ITIMER_PROF, 0.002, 0.002))
    timer.daemon = True
    timer.start()
"""
PARTS = {
    "the log": ("/logging/", "mirror/observability/logs"),
    "journal and metrics": ("mirror/observability", "prometheus_client"),
    "the rules": ("mirror/access", "mirror/cluster", "mirror/live_settings"),
    "to find, open and close the file": ("mirror/stores", "mirror/content/cached_files", "mirror/content/source"),
    "to read the request, and make the head": ("mirror/registry", "mirror/oci"),
    "to send the bytes": ("mirror/server/sendfile",),
    "the watchdog": ("mirror/server/watchdog",),
    "to ask the registry": ("mirror/upstream",),
    "to find out who asks it": ("mirror/herd",),
    "the connection": ("mirror/server", "uvicorn"),
    "gossip": ("gossip/", "zmq"),
    "transfers, and other nodes": ("mirror/transfers", "mirror/peers", "mirror/content"),
}
OTHER = "the event loop, and all else"
NODES = 8
MBIT = 50
LAYERS = [30 * MEGABYTE, 15 * MEGABYTE, 9 * MEGABYTE, 4 * MEGABYTE, 2 * MEGABYTE]
START_S = 8.0
"""What an agent does in this time after its start does not count."""
NEW_TURNS = 10
FIRST_PULLS = 30


def part_of(stack: str) -> str:
    """The part that the innermost file of a stack belongs to which belongs to any."""
    for file in stack.split("|"):
        for part, places in PARTS.items():
            if any(place in file for place in places):
                return part
    return OTHER


def sampled(directory: Path) -> None:
    """Let agents that are started from now on be looked at, and write what was seen into the directory."""
    for name in ("gossip", "mirror"):
        (directory / name).symlink_to(ROOT / name)
    (directory / "sitecustomize.py").write_text(SAMPLER.format(directory=str(directory), after_s=START_S))
    os.environ.update(PYTHONPATH=str(directory), PYTHONSAFEPATH="1")


def serve(what: str, seconds: float) -> None:
    """Ask an agent for one small object again and again."""
    with workshop() as place:
        client, layout = compile_c("download", place), place / "layout"
        blob, manifest = make_blob(layout, MEGABYTE, 1), make_manifest(layout)
        path = f"manifests/{manifest}" if what == "manifest" else f"blobs/{blob}"
        with agent("skvaller", 9002, layout) as mirror:
            time.sleep(START_S)
            until = time.monotonic() + seconds
            while time.monotonic() < until:
                download(client, mirror, f"/v2/lib/app/{path}?ns=registry.test", 8, 500)


def fetch(directory: Path) -> None:
    """Ask one of three agents for manifests that nobody has, one after the other."""
    with (
        workshop() as place,
        one_manifest.registry(place),
        one_manifest.cluster("new", directory, 10_000, place, NEW_TURNS) as agents,
    ):
        time.sleep(START_S)
        for turn in range(NEW_TURNS):
            agents.measure("nobody has it", turn)


async def rest(seconds: float) -> None:
    """Let three agents know each other, and nothing else."""
    with tempfile.TemporaryDirectory(prefix="skvaller-idle-") as directory:
        async with running_agents(["one", "two", "three"], Path(directory), "http://127.0.0.1:1"):
            await asyncio.sleep(seconds)


async def roll_out(directory: Path) -> None:
    """Let all nodes pull a new image at once."""
    async with Lab.open() as lab:
        registry, nodes = await lab.add_registry(), await lab.add_nodes(NODES)
        agents = await start_agents(nodes, registry, code=directory)
        for node in nodes:
            await limit(node, MBIT)
        image = await registry.publish("lib/app:v1", LAYERS)
        await asyncio.sleep(START_S)
        await asyncio.gather(*(node.pull(image.name) for node in nodes))
        await asyncio.gather(*(agent.process.stop() for agent in agents))


async def pull_first(directory: Path) -> None:
    """Let one node pull images that nobody has."""
    async with Lab.open() as lab:
        registry, nodes = await lab.add_registry(), await lab.add_nodes(first_pull.AGENTS)
        images = [await registry.publish(f"lib/new{number}:v1", first_pull.LAYERS) for number in range(FIRST_PULLS)]
        agents = await start_agents(nodes, registry, code=directory)
        await asyncio.sleep(START_S)
        for image in images:
            await nodes[0].pull(image.name)
        await asyncio.gather(*(agent.process.stop() for agent in agents))


def main(what: str, seconds: float) -> None:
    """Let it work, and print the shares."""
    with tempfile.TemporaryDirectory(prefix="skvaller-shares-") as name:
        directory = Path(name)
        sampled(directory)
        if what == "idle":
            asyncio.run(rest(seconds))
        elif what == "herd":
            asyncio.run(roll_out(directory))
        elif what == "first":
            asyncio.run(pull_first(directory))
        elif what == "new":
            fetch(directory)
        else:
            serve(what, seconds)
        shares: Counter[str] = Counter()
        for file in directory.glob("*.json"):
            for stack, count in json.loads(file.read_text()).items():
                shares[part_of(stack)] += count
    for part, count in shares.most_common():
        print(f"{part:40}{100 * count / shares.total():5.0f} %")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "what", nargs="?", choices=["manifest", "blob", "new", "first", "herd", "idle"], default="manifest"
    )
    parser.add_argument("--seconds", type=float, default=20.0)
    options = parser.parse_args()
    if options.what not in {"first", "herd", "idle"}:
        in_quiet_network("tests.benchmark.shares")
    main(options.what, options.seconds)
