"""Measures the cost of encryption, by sending a 1 GB blob through two real agents with and without `encrypt`.

    python -m tests.benchmark.peer_tls [--rounds N] [--against COMMIT]

The pairs take turns, and `--against` adds the agents of a commit that does not encrypt. With encryption, the client
uses TLS too, as a runtime does. All figures are medians. Needs root and curl.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import subprocess
import time
from pathlib import Path

import trustme

from mirror.config.runtimes.agent_key import key_file, provide_key
from tests.benchmark.idle import resident_bytes
from tests.benchmark.measure import GIGABYTE, ROOT, Server, in_quiet_network, make_blob, workshop
from tests.benchmark.small_cluster import ASKED, HOLDER, PATH, agents, warm
from tests.lifecycle.versions import source

IDLE_S = 3.0


def certificates(directory: Path) -> dict[str, Path]:
    """Create a certificate, and return the settings that turn on mutual TLS between agents."""
    files = {f"peer-{name}": directory / f"{name}.pem" for name in ("certificate", "key", "authority")}
    authority = trustme.CA()
    issued = authority.issue_cert("peer")
    issued.cert_chain_pems[0].write_to_path(files["peer-certificate"])
    issued.private_key_pem.write_to_path(files["peer-key"])
    authority.cert_pem.write_to_path(files["peer-authority"])
    return files


def cost(pair: list[Server], scheme: str, path: str) -> tuple[float, float, float]:
    """Return the GB/s of one download, and the CPU-seconds of the holder and of the relay."""
    before, began = [each.cpu_s() for each in pair], time.monotonic()
    url = f"{scheme}://127.0.0.1:{pair[ASKED].port}{path}"
    subprocess.run(["curl", "--fail", "--silent", "--show-error", "--insecure", "-o", "/dev/null", url], check=True)
    return 1 / (time.monotonic() - began), pair[HOLDER].cpu_s() - before[HOLDER], pair[ASKED].cpu_s() - before[ASKED]


def start(home: Path, code: Path, flags: dict[str, str]) -> tuple[float, float]:
    """Return the seconds until a new agent listens, and its MB of memory when it is idle."""
    home.mkdir()
    if not flags:
        provide_key(key_file(home / f"epoch{ASKED}"))
    with agents(home, code, 11_000, count=2, pairs=0, settings=flags) as pair:
        time.sleep(IDLE_S)
        return pair[ASKED].start_s, resident_bytes(pair[ASKED].process.pid) / 1e6


def main(rounds: int, against: str | None) -> None:
    """Measure and report."""
    with workshop() as directory, contextlib.ExitStack() as stack:
        content = directory / "content"
        digest = make_blob(content, GIGABYTE, 1)
        sides = {against: (source(against, directory), {}, "http")} if against else {}
        sides |= {"plain": (ROOT, {"encrypt": "false"}, "http"), "encrypted": (ROOT, {}, "https")}
        pairs, rows = {}, {name: [] for name in sides}
        for number, (name, (code, flags, scheme)) in enumerate(sides.items()):
            home = directory / f"side{number}"
            home.mkdir()
            (home / f"content{HOLDER}").symlink_to(content)
            if scheme == "https":
                provide_key(key_file(home / f"epoch{ASKED}"))
            port = 10_000 + 100 * number
            pairs[name] = stack.enter_context(agents(home, code, port, count=2, pairs=1, settings=flags))
        for number in range(rounds + 1):
            for name, (code, flags, scheme) in sides.items():
                started = start(directory / f"start-{name}-{number}", code, flags)
                warm(content, digest)
                rows[name].append((*cost(pairs[name], scheme, PATH.format(digest)), *started))
    print(f"{'':12}{'GB/s':>12}{'holder':>12}{'relay':>12}{'s to listen':>12}{'idle MB':>12}    (CPU-s/GB)")
    for name, measured in rows.items():
        medians = map(statistics.median, zip(*measured[1:], strict=True))
        print(f"{name:12}" + "".join(f"{each:12.2f}" for each in medians))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--against", metavar="COMMIT")
    options = parser.parse_args()
    in_quiet_network("tests.benchmark.peer_tls")
    main(options.rounds, options.against)
