"""Measures the cost of TLS between nodes, by sending a 1 GB blob through two real agents with and without `encrypt`.

    python -m tests.benchmark.peer_tls [--rounds N]

The two pairs take turns. It prints the median rate, each side's median CPU per byte, and the ratios between the pairs.
Needs root and gcc.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
from pathlib import Path

import trustme

from tests.benchmark.measure import GIGABYTE, ROOT, Server, compile_c, download, in_quiet_network, make_blob, workshop
from tests.benchmark.small_cluster import ASKED, HOLDER, PATH, agents, warm


def certificates(directory: Path) -> dict[str, Path]:
    """Create a certificate, and return the settings that turn on mutual TLS between agents."""
    files = {f"peer-{name}": directory / f"{name}.pem" for name in ("certificate", "key", "authority")}
    authority = trustme.CA()
    issued = authority.issue_cert("peer")
    issued.cert_chain_pems[0].write_to_path(files["peer-certificate"])
    issued.private_key_pem.write_to_path(files["peer-key"])
    authority.cert_pem.write_to_path(files["peer-authority"])
    return files


def cost(client: Path, pair: list[Server], path: str) -> tuple[float, float, float]:
    """Return the seconds for one GB, and the CPU-seconds of the uploading and of the downloading agent."""
    before = pair[HOLDER].cpu_s()
    rate, taking_s = download(client, pair[ASKED], path, 1, 1)
    return 1 / rate, pair[HOLDER].cpu_s() - before, taking_s


def main(rounds: int) -> None:
    """Measure and report."""
    with workshop() as directory, contextlib.ExitStack() as stack:
        client, content = compile_c("download", directory), directory / "content"
        digest = make_blob(content, GIGABYTE, 1)
        pairs = {}
        for port, name, flags in ((10_000, "http", {"encrypt": "false"}), (10_100, "https", {})):
            (directory / name).mkdir()
            (directory / name / f"content{HOLDER}").symlink_to(content)
            pairs[name] = stack.enter_context(agents(directory / name, ROOT, port, count=2, pairs=1, settings=flags))
        costs = {name: [] for name in pairs}
        for _ in range(rounds + 1):
            for name, pair in pairs.items():
                warm(content, digest)
                costs[name].append(cost(client, pair, PATH.format(digest)))
    medians = {name: [*map(statistics.median, zip(*rows[1:], strict=True))] for name, rows in costs.items()}
    for name, (took_s, giving_s, taking_s) in medians.items():
        print(f"{name:6} {1 / took_s:6.2f} GB/s  {giving_s:6.2f} and {taking_s:6.2f} CPU-s/GB (uploader, downloader)")
    ratios = [after / before for before, after in zip(medians["http"], medians["https"], strict=True)]
    print(f"TLS takes {ratios[0]:.1f} times as long, {ratios[1]:.1f} and {ratios[2]:.1f} times the CPU")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    in_quiet_network("tests.benchmark.peer_tls")
    main(options.rounds)
