"""Compares a real agent that fetches a 1 GB blob, for one reader and for eight, with Go's reverse proxy.

    python -m tests.benchmark.transfers [--rounds N]

The agent requests the blob once and spools it, while Go fetches it once per reader. For a single reader the agent
relays a peer's bytes without the spool. The CPU figure is that of the fetching side. Needs root, gcc, go and nginx.
"""

import argparse
import contextlib
import time

from mirror.p2p.transfers.transfer import LINGER_S
from tests.benchmark.measure import (
    GIGABYTE,
    ROOT,
    Report,
    Server,
    compare,
    compile_c,
    compile_go,
    download,
    in_quiet_network,
    make_blob,
    nginx,
    server,
    workshop,
)
from tests.benchmark.small_cluster import ASKED, HOLDER, PATH, REGISTRY_PORT, agents, warm

PEER, UPSTREAM, GO = "transfer from a peer", "transfer from upstream", "Go ReverseProxy"
SPOOL = {"spool-bytes-max": "4G"}
CASES = [  # name, readers, downloads a round, throughput and CPU per byte as shares of Go's
    ("1 GB, one reader", 1, 1, 1.1, 1.0),
    ("1 GB, eight readers", 8, 8, 2.5, 0.4),
]


def main(rounds: int) -> None:
    """Measure and report."""
    report = Report()
    with workshop() as directory, contextlib.ExitStack() as stack:
        client, content = compile_c("download", directory), directory / "content"
        digest = make_blob(content, GIGABYTE, 1)
        location = f"rewrite sha256:(.*)$ /$1 break; root {content}/blobs/sha256;"
        stack.enter_context(nginx("source", REGISTRY_PORT, directory, location))
        proxy = server(GO, 9004, compile_go(directory), "127.0.0.1:9004", f"http://127.0.0.1:{REGISTRY_PORT}")
        sides = [stack.enter_context(proxy)]
        for port, name in ((10_000, PEER), (10_100, UPSTREAM)):
            home = directory / str(port)
            home.mkdir()
            if name == PEER:
                (home / f"content{HOLDER}").symlink_to(content)
            pair = stack.enter_context(agents(home, ROOT, port, count=2, pairs=int(name == PEER), settings=SPOOL))
            pair[ASKED].name = name
            sides.append(pair[ASKED])
        for name, connections, downloads, rate, cpu in CASES:

            def run(each: Server) -> tuple[float, float]:
                if each is sides[0]:
                    time.sleep(LINGER_S + 1)  # otherwise the next round would be served from the spool
                warm(content, digest)
                return download(client, each, PATH.format(digest), connections, downloads)  # noqa: B023 (called here)

            figures = compare(sides, rounds, run)
            report.figures(name, figures)
            ours, theirs = figures[PEER], figures[GO]
            report.at_least("throughput, of Go's", ours.gb_per_s / theirs.gb_per_s, rate)
            report.at_most("CPU per byte, of Go's", ours.cpu_s_per_gb / theirs.cpu_s_per_gb, cpu)
    report.end()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    in_quiet_network("tests.benchmark.transfers")
    main(options.rounds)
