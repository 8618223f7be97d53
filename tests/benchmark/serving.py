"""Compares an agent that serves blobs from the page cache with nginx and sendfile.

    python -m tests.benchmark.serving [--rounds N]

The agent is complete, with its rules, metrics and log. Needs root, gcc and nginx.
"""

import argparse
from functools import partial
from pathlib import Path

from tests.benchmark.measure import (
    GIGABYTE,
    MEGABYTE,
    Report,
    Server,
    agent,
    compare,
    compile_c,
    download,
    in_quiet_network,
    make_blob,
    nginx,
    workshop,
)

MIRROR, NGINX = "skvaller", "nginx sendfile"
CASES = [  # name, size, connections, downloads a round, least throughput, most CPU
    ("1 GB, one connection", GIGABYTE, 1, 2, 0.9, 1.15),
    ("64 MB, 8 connections", 64 * MEGABYTE, 8, 32, 0.85, None),
]


def main(rounds: int) -> None:
    """Measure and report."""
    report = Report()
    with workshop() as directory:
        client = compile_c("download", directory)
        layout = directory / "layout"
        digests = [make_blob(layout, size, size) for _, size, *_ in CASES]
        with (
            nginx(NGINX, 9001, directory, f"root {layout};") as reference,
            agent(MIRROR, 9002, layout) as mirror,
        ):
            for (name, _, connections, downloads, rate, cpu), digest in zip(CASES, digests, strict=True):
                paths = {
                    NGINX: f"/blobs/sha256/{digest.hex}",
                    MIRROR: f"/v2/lib/app/blobs/{digest}?ns=registry.test",
                }

                run = partial(run_one, client, paths, connections, downloads)
                figures = compare([reference, mirror], rounds, run)
                report.figures(name, figures)
                ours, theirs = figures[MIRROR], figures[NGINX]
                report.at_least("throughput, of nginx's", ours.gb_per_s / theirs.gb_per_s, rate)
                if cpu is not None:
                    report.at_most("CPU per byte, of nginx's", ours.cpu_s_per_gb / theirs.cpu_s_per_gb, cpu)
    report.end()


def run_one(client: Path, paths: dict[str, str], connections: int, downloads: int, each: Server) -> tuple[float, float]:
    """Measure one round of one server."""
    return download(client, each, paths[each.name], connections, downloads)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    in_quiet_network("tests.benchmark.serving")
    main(options.rounds)
