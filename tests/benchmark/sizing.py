"""Measures the total memory of one agent process for each cluster size.

    python -m tests.benchmark.sizing [--cluster NODESxOBJECTS ...] [--running IMAGES]
        [--private REPOSITORIESxSECRETS[xVERSIONS]]

The agent has all features on, and no running containerd. It is fed the records and sets of the other members as gossip
would deliver them, but those members do not run. So only memory is measured. `idle --agents` measures the cost of
running gossip with real agents, and `skvaller simulate` does for larger clusters. Objects are drawn as in
`gossip_index`, from twenty times as many as each node has.

With `--running`, the objects form that many images on each node. Each cluster is then measured without and with the
keys that say which images run, followed by the CPU time for checking those images. Their manifests are in memory.

With `--private`, each cluster is measured without and with the links and grants of that many repositories. A node has
one repository for every `OBJECTS_PER_REPOSITORY` objects, in one of `VERSIONS` versions. Without that number, no two
nodes have the same version, which is the worst case.
"""

import argparse
import asyncio
import gc
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

from starlette.datastructures import QueryParams

from gossip import Node
from mirror.admin.coverage.report import COUNT_INTERVAL_S
from mirror.app.coverage import create_coverage
from mirror.app.lifecycle import LISTING_S_MAX, run_agent
from mirror.config.settings.settings import load
from mirror.p2p.cluster.grant_clients import ANYBODY
from mirror.p2p.cluster.grant_sharing import OWNERS
from mirror.p2p.cluster.grants import SAVE_S
from mirror.p2p.cluster.keys import GRANT, LINK, REPOSITORY_ID_BYTES
from mirror.p2p.cluster.links import OBJECT_ID_BYTES
from mirror.p2p.cluster.password_hashes import HASH_BYTES
from tests.benchmark.figures import figure, memory_bytes
from tests.benchmark.gossip_join import feed
from tests.support.ports import free_ports
from tests.support.running_images import AMD, Manifests, add_member

if TYPE_CHECKING:
    from gossip import Config

CLUSTERS: Final = ("2x20", "50x400", "500x500", "1000x1000", "2000x1000")
VARIETY: Final = 20
LIMIT_BYTES: Final = 512 * 2**20
"""The chart's memory limit."""
PULLED_S_MAX: Final = 7 * 86400
"""The nodes have pulled their images at random seconds of this period."""
OBJECTS_PER_REPOSITORY: Final = 20
SECRETS_PER_REPOSITORY: Final = 3
SETTLE_S: Final = 2.0
LISTENERS: Final = ("client", "peer", "publish", "router", "metrics")


async def measure(nodes: int, objects: int, directory: Path, images: int, *, advertised: bool, private: str) -> None:
    """Run the agent, feed it the other members, and print its memory."""
    ports = dict(zip((f"{listener}_port" for listener in LISTENERS), free_ports(len(LISTENERS)), strict=True))
    secret = directory / "secret"
    secret.write_bytes(os.urandom(32))
    flags = {name: str(port) for name, port in ports.items()} | {
        "address": "127.0.0.1",
        "secret_file": str(secret),
        "store": "containerd",
        "containerd_socket": str(directory / "containerd.sock"),
        "containerd_content_dir": str(directory),
        "spool_dir": str(directory),
    }
    settings = load(flags, {}, None)
    made: list[Node] = []

    def make(config: Config, **options: Any) -> Node:
        made.append(Node(config, **options))
        return made[0]

    manifests, reports = Manifests(), []

    def make_report(agent, *others):
        reports.append((agent.cluster.uses, create_coverage(agent, *others)))
        return reports[0][1]

    with (
        patch("mirror.app.membership.Node", make),
        patch("mirror.app.services.create_coverage", make_report),
        patch("mirror.app.coverage.FirstOf", lambda _: manifests),
    ):
        agent = asyncio.create_task(run_agent(settings, lambda: settings, None))
        await asyncio.sleep(LISTING_S_MAX + SETTLE_S)
    [node] = made
    alone = memory_bytes()
    [(uses, report)] = reports
    if images:
        rng = random.Random(1)
        built = [
            manifests.build(f"registry.test/team/app-{n}:1.0", objects // images - 3) for n in range(images * VARIETY)
        ]
        for number in range(1, nodes):
            held = rng.sample(built, images)
            keys = [key for each in held for key in (*each.objects[AMD], *[each.use.key] * advertised)]
            # Each node dates a tag by its own pull, so the holders of a tag do not share a key.
            keys += (each.tag(int(time.time()) - rng.randrange(PULLED_S_MAX)) for each in held)
            add_member(node, f"member{number:04}", keys, reports=advertised)
            await asyncio.sleep(0)
        uses.tell([each.use for each in held] if advertised else None)
    else:
        more = private_keys(nodes - 1, objects, *map(int, private.split("x"))) if private else None
        await feed(node, nodes - 1, objects, objects * VARIETY, more)
        await asyncio.sleep(2 * SAVE_S)
    gc.collect()
    await asyncio.sleep(SETTLE_S)
    pairs = node.gauges().pairs
    assert pairs >= (nodes - 1) * objects
    print(f"{nodes} nodes, {objects} objects on each, {pairs} pairs", flush=True)
    figure("memory of the agent, resident", memory_bytes() / 1e6, "MB", LIMIT_BYTES / 1e6)
    figure("before it knew any members", alone / 1e6, "MB", 75)
    if images and advertised:
        await measure_report(report)
    os.kill(os.getpid(), signal.SIGTERM)
    await agent


def private_keys(
    members: int, objects: int, repositories: int, secrets: int, versions: int = 2**64
) -> list[list[bytes]]:
    """Return the links and grants that each member advertises."""
    rng = random.Random(1)
    ids = [rng.randbytes(REPOSITORY_ID_BYTES) for _ in range(repositories)]
    passwords = [rng.randbytes(HASH_BYTES) for _ in range(secrets)]

    def link(repository: bytes) -> bytes:
        version = random.Random(repository + rng.randrange(versions).to_bytes(8))
        return LINK + repository + version.randbytes(OBJECTS_PER_REPOSITORY * OBJECT_ID_BYTES)

    held = min(objects // OBJECTS_PER_REPOSITORY, repositories)
    keys = [list(map(link, rng.sample(ids, held))) for _ in range(members)]
    date = int(time.time() * 1000).to_bytes(6)
    for each in ids:
        answers = {ANYBODY: b"n"} | dict.fromkeys(rng.sample(passwords, SECRETS_PER_REPOSITORY), b"y")
        for client, answer in answers.items():
            for owner in rng.sample(keys, min(OWNERS, members)):
                owner.append(GRANT + each + client + date + answer)
    return keys


async def measure_report(report) -> None:
    """Print the cost of the periodic check of this node's images, and of a report on all running images."""
    await report._count_here()
    began = time.thread_time()
    await report._count_here()
    figure("idle CPU for the running images", 100 * (time.thread_time() - began) / COUNT_INTERVAL_S, "%", 0.03)
    began = time.thread_time()
    while (answer := await report.answer(QueryParams()))["unchecked"]:
        pass
    figure(f"CPU for a report on {answer['total']} images", time.thread_time() - began, "s")
    figure("memory after the report", memory_bytes() / 1e6, "MB")


def main(clusters: list[str], running: int, private: str) -> None:
    for cluster in clusters:
        command = [sys.executable, "-m", "tests.benchmark.sizing", "--one", cluster, f"--running={running}"]
        subprocess.run(command, check=True)
        if running:
            subprocess.run([*command, "--advertised"], check=True)
        if private:
            subprocess.run([*command, f"--private={private}"], check=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cluster", nargs="+", default=CLUSTERS, help="default: %(default)s")
    parser.add_argument("--running", type=int, default=0, metavar="IMAGES", help="the running images on each node")
    parser.add_argument("--private", default="", metavar="REPOSITORIESxSECRETS", help="such as 2000x300, or 2000x300x5")
    parser.add_argument("--advertised", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--one", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.one:
        import uvloop

        with tempfile.TemporaryDirectory(prefix="skvaller-sizing-") as work:
            nodes, objects = options.one.split("x")
            extras = {"advertised": options.advertised, "private": options.private}
            uvloop.run(measure(int(nodes), int(objects), Path(work), options.running, **extras))
    else:
        main(options.cluster, options.running, options.private)
