"""What one manifest costs, and how long it takes: one that the node has, that another node has, or that nobody has.

    python -m tests.benchmark.one_manifest [--rounds N] [--code CHECKOUT]

Three agents with the content directory of a containerd each, and nginx as the registry. A client asks one of them for
one manifest after the other. The CPU of all three is counted: it says more than the time on a busy machine.
With `--code` three agents of another checkout take turns with them. Needs root and nginx.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import http.client
import json
import os
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.benchmark.measure import ROOT, Server, in_quiet_network, nginx, workshop
from tests.benchmark.small_cluster import ASKED, HOLDER, REGISTRY_PORT, agents

REQUESTS = 200
AGENTS = 3
CASES = ("this node has it", "another node has it", "nobody has it")
MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"


def make_manifests(directory: Path, count: int, name: str) -> list[str]:
    """Manifests of one image each, as files that are named by their digests."""
    directory.mkdir(parents=True, exist_ok=True)
    layer = {"mediaType": "application/vnd.oci.image.layer.v1.tar+gzip", "digest": f"sha256:{'2' * 64}", "size": 9000}
    digests = []
    for number in range(count):
        manifest = {"schemaVersion": 2, "mediaType": MEDIA_TYPE, "layers": [layer], "annotations": {name: str(number)}}
        data = json.dumps(manifest).encode()
        digests.append(hashlib.sha256(data).hexdigest())
        (directory / digests[-1]).write_bytes(data)
    return digests


@dataclass
class Cluster:
    """Three agents, and what they are asked for in each case."""

    agents: list[Server]
    digests: dict[str, list[str]]

    def measure(self, case: str, turn: int) -> tuple[float, float, float]:
        """The median and the 99th percentile in ms, and the CPU of all agents for one request in ms."""
        digests = self.digests[case][turn * REQUESTS : (turn + 1) * REQUESTS]
        connection = http.client.HTTPConnection("127.0.0.1", self.agents[ASKED].port, timeout=30)
        before, took = self._cpu_s(), []
        for digest in digests:
            began = time.perf_counter()
            connection.request("GET", f"/v2/lib/app/manifests/sha256:{digest}?ns=registry.test")
            answer = connection.getresponse()
            assert hashlib.sha256(answer.read()).hexdigest() == digest, answer.status
            took.append(1000 * (time.perf_counter() - began))
        connection.close()
        took.sort()
        return took[len(took) // 2], took[len(took) * 99 // 100], 1000 * (self._cpu_s() - before) / len(took)

    def _cpu_s(self) -> float:
        return sum(agent.cpu_s() for agent in self.agents)


def registry(directory: Path) -> contextlib.AbstractContextManager[Server]:
    """An nginx that has the manifests that nobody has."""
    location = (
        f"rewrite ^/v2/.*/manifests/sha256:(.*)$ /$1 break; root {directory}/registry; default_type {MEDIA_TYPE};"
    )
    return nginx("nginx", REGISTRY_PORT, directory, location)


@contextlib.contextmanager
def cluster(name: str, code: Path, port: int, directory: Path, turns: int) -> Iterator[Cluster]:
    """Agents of the code in a checkout; returns when the one that is asked knows what the others have."""
    home = directory / name
    digests = {
        CASES[0]: make_manifests(home / f"content{ASKED}" / "blobs" / "sha256", REQUESTS * turns, f"{name} own"),
        CASES[1]: make_manifests(home / f"content{HOLDER}" / "blobs" / "sha256", REQUESTS * turns, f"{name} held"),
        CASES[2]: make_manifests(directory / "registry", REQUESTS * turns, f"{name} new"),
    }
    with agents(home, code, port, count=AGENTS, pairs=2 * REQUESTS * turns) as started:
        yield Cluster(started, digests)


def main(rounds: int, other: Path | None) -> None:
    """Measure and report; the first turn does not count."""
    with workshop() as directory, contextlib.ExitStack() as stack:
        stack.enter_context(registry(directory))
        codes = {"skvaller": ROOT} | ({"the other checkout": other.resolve()} if other else {})
        clusters = {
            name: stack.enter_context(
                cluster(name.replace(" ", "-"), code, 10_000 + 100 * place, directory, rounds + 1)
            )
            for place, (name, code) in enumerate(codes.items())
        }
        for case in CASES:
            print(f"\n{case}\n{'':24}{'p50 ms':>8}{'p99 ms':>8}{'CPU ms':>8}")
            figures: dict[str, list[tuple[float, float, float]]] = {name: [] for name in clusters}
            for turn in range(rounds + 1):
                for name, each in clusters.items():
                    figures[name].append(each.measure(case, turn))
            for name, rows in figures.items():
                p50, p99, cpu = (statistics.median(column) for column in zip(*rows[1:], strict=True))
                print(f"{name:24}{p50:8.2f}{p99:8.2f}{cpu:8.2f}", flush=True)
    print(f"\nload {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--code", type=Path, help="another checkout")
    options = parser.parse_args()
    in_quiet_network("tests.benchmark.one_manifest")
    main(options.rounds, options.code)
