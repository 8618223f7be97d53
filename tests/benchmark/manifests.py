"""Measures manifest latency while blobs are sent at full speed. One event loop does both, and neither may delay the
other.

    python -m tests.benchmark.manifests [--rounds N]

The load is 500 requests per second over 200 connections (an open loop). It runs alone, next to a 1 GB blob from the
page cache, and next to one that comes from the disk each time. The servers take turns. nginx is measured too, and so is
the mirror while nginx sends the cold blob. That last figure is the machine's share of the cost, since the mirror's
process then does no disk I/O.

The clients have their own core, so that the figures do not include their waits for a processor. Needs root, gcc, nginx
and two cores.
"""

import argparse
import contextlib
import os
import statistics
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

from tests.benchmark.measure import (
    APART,
    BESIDE,
    GIGABYTE,
    RUN_S,
    Report,
    Server,
    agent,
    compile_c,
    download_endlessly,
    in_quiet_network,
    make_blob,
    make_manifest,
    nginx,
    workshop,
)

MIRROR, NGINX = "skvaller", "nginx sendfile"
CONNECTIONS, REQUESTS_PER_S, SECONDS = 200, 500, 3
P99_MS = 5.0


class ColdDownloads:
    """Downloads a blob repeatedly, and drops it from the page cache before each download.

    It does not drop pages during a download, because a page that disappears between the check and the send makes any
    server wait for the disk. The kernel itself drops only pages that have long been unused.
    """

    def __init__(self, client: Path, server: Server, path: str, file: Path) -> None:
        self._command: list[str | Path] = [*BESIDE, client, "1", "1", str(server.port), path]
        self._file = file
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._bytes = 0

    def __enter__(self) -> ColdDownloads:
        self._thread.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._end.set()
        self._thread.join()
        assert self._bytes > 0, "no download ended"

    def _run(self) -> None:
        descriptor = os.open(self._file, os.O_RDONLY)
        while not self._end.is_set():
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            output = subprocess.run(self._command, check=True, capture_output=True, text=True, timeout=RUN_S).stdout
            self._bytes += int(output.split()[0])
        os.close(descriptor)


@contextlib.contextmanager
def downloading(client: Path, server: Server, path: str) -> Iterator[None]:
    """Keep one connection of a server busy."""
    busy = download_endlessly(client, server, path)
    try:
        yield
        assert busy.poll() is None, "the download ended"
    finally:
        busy.kill()
        busy.wait()


def measure(client: Path, each: Server, path: str) -> tuple[float, float, float]:
    """Return the median, the 99th percentile and the maximum latency, in milliseconds."""
    numbers = map(str, (CONNECTIONS, REQUESTS_PER_S, SECONDS, each.port))
    command: list[str | Path] = [*APART, client, *numbers, path]
    output = subprocess.run(command, check=True, capture_output=True, text=True, timeout=RUN_S).stdout
    p50, p99, longest = map(float, output.split())
    return p50, p99, longest


def main(rounds: int) -> None:
    """Measure and report."""
    report = Report()
    with workshop() as directory:
        latency, download = compile_c("latency", directory), compile_c("download", directory)
        layout = directory / "layout"
        blob = make_blob(layout, GIGABYTE, 1)
        manifest = make_manifest(layout)
        blobs = layout / "blobs" / "sha256"
        paths = {
            NGINX: (f"/blobs/sha256/{manifest.hex}", f"/blobs/sha256/{blob.hex}"),
            MIRROR: (
                f"/v2/lib/app/manifests/{manifest}?ns=registry.test",
                f"/v2/lib/app/blobs/{blob}?ns=registry.test",
            ),
        }
        with (
            nginx(NGINX, 9001, directory, f"root {layout};") as reference,
            agent(MIRROR, 9002, layout) as mirror,
        ):
            for beside in ("nothing", "a 1 GB blob", "a cold 1 GB blob"):
                print(f"\nbeside {beside}\n{'':24}{'p50':>8}{'p99':>8}{'max':>8}  ms, medians")
                turns = {NGINX: (reference, reference), MIRROR: (mirror, mirror)}
                if "cold" in beside:
                    turns["skvaller, nginx sends"] = (mirror, reference)
                figures: dict[str, list[tuple[float, float, float]]] = {name: [] for name in turns}
                for _ in range(rounds):
                    for name, (each, sender) in turns.items():
                        large = paths[sender.name][1]
                        with contextlib.ExitStack() as stack:
                            if "cold" in beside:
                                stack.enter_context(ColdDownloads(download, sender, large, blobs / blob.hex))
                            elif beside != "nothing":
                                stack.enter_context(downloading(download, sender, large))
                            figures[name].append(measure(latency, each, paths[each.name][0]))
                for name, rows in figures.items():
                    p50, p99, longest = (statistics.median(column) for column in zip(*rows, strict=True))
                    print(f"{name:24}{p50:8.2f}{p99:8.2f}{longest:8.2f}", flush=True)
                    if name == MIRROR:
                        report.at_most("99th percentile in ms", p99, P99_MS)
    report.end()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    in_quiet_network("tests.benchmark.manifests")
    main(options.rounds)
