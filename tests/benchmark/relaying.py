"""Compares relaying a 1 GB blob through two real agents with Go's reverse proxy and nginx, each in front of an nginx.

    python -m tests.benchmark.relaying [--rounds N] [--code CHECKOUT]

The CPU figure covers both the server and the relay. The client is curl. `no relay` shows its maximum rate, from the
source nginx directly. Needs root, curl, go and nginx.
"""

import argparse
import contextlib
import subprocess
from pathlib import Path

from tests.benchmark.measure import (
    GIGABYTE,
    ROOT,
    Report,
    Server,
    compare,
    compile_go,
    in_quiet_network,
    make_blob,
    nginx,
    server,
    workshop,
)
from tests.benchmark.small_cluster import ASKED, HOLDER, PATH, REGISTRY_PORT, agents

MIRROR, GO, NGINX, SOURCE = "skvaller", "Go ReverseProxy", "nginx proxy_pass", "no relay"
SOURCE_PORT = REGISTRY_PORT + 1
KEEP_ALIVE = 'proxy_http_version 1.1; proxy_set_header Connection "";'
BUFFERS = "proxy_buffers 16 64k; proxy_max_temp_file_size 0;"
RATE_MIN, CPU_MAX = 2.5, 0.35


def curl(port: int, path: str, working: list[Server]) -> tuple[float, float]:
    """Download the blob. Return GB/s, and the CPU-seconds per GB of the servers in `working`."""
    before = sum(each.cpu_s() for each in working)
    command = ["curl", "-sf", "-o", "/dev/null", "-w", "%{size_download} %{time_total}", f"127.0.0.1:{port}{path}"]
    size, seconds = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()
    assert int(size) == GIGABYTE
    return 1 / float(seconds), sum(each.cpu_s() for each in working) - before


def main(rounds: int, other: Path | None) -> None:
    """Measure and report."""
    report = Report()
    with workshop() as directory, contextlib.ExitStack() as stack:
        content = directory / "content"
        digest = make_blob(content, GIGABYTE, 1)
        path = PATH.format(digest)
        location = f"rewrite sha256:(.*)$ /$1 break; root {content}/blobs/sha256;"
        source = stack.enter_context(nginx(SOURCE, SOURCE_PORT, directory, location))
        upstream = f"upstream source {{ server 127.0.0.1:{SOURCE_PORT}; keepalive 16; }}"
        relays = [
            server(GO, 9003, compile_go(directory), "127.0.0.1:9003", f"http://127.0.0.1:{SOURCE_PORT}"),
            nginx(NGINX, 9004, directory, f"proxy_pass http://source; {KEEP_ALIVE} {BUFFERS}", upstream),
        ]
        sides = {SOURCE: [source]} | {each.name: [source, each] for each in map(stack.enter_context, relays)}
        codes = {MIRROR: ROOT} | ({"other": other.resolve()} if other else {})
        for place, (name, code) in enumerate(codes.items()):
            (directory / name).mkdir()
            (directory / name / f"content{HOLDER}").symlink_to(content)
            sides[name] = stack.enter_context(agents(directory / name, code, 10_000 + 100 * place, count=2, pairs=1))
            sides[name][ASKED].name = name
        asked = [working[-1] for working in sides.values()]
        figures = compare(asked, rounds, lambda each: curl(each.port, path, sides[each.name]))
    report.figures("1 GB from the page cache", figures)
    ours, theirs = figures[MIRROR], figures[GO]
    report.at_least("throughput, of Go's", ours.gb_per_s / theirs.gb_per_s, RATE_MIN)
    report.at_most("CPU per byte, of Go's", ours.cpu_s_per_gb / theirs.cpu_s_per_gb, CPU_MAX)
    report.end()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--code", type=Path, help="another checkout, whose agents take turns too")
    options = parser.parse_args()
    in_quiet_network("tests.benchmark.relaying")
    main(options.rounds, options.code)
