"""Measures the cost of encryption, by sending a blob through two real agents with and without `encrypt`.

    python -m tests.benchmark.peer_tls [--rounds N] [--megabytes N] [--against COMMIT]

The baseline is a pair of nginx, of which one serves the blob by TLS and the other relays it by TLS. The pairs take
turns, and `--against` adds the agents of a commit. With encryption, the client uses TLS too, as a runtime does. The
figures of downloads are medians. Needs root, curl and nginx.
"""

import argparse
import contextlib
import statistics
import subprocess
import time
from pathlib import Path

import trustme

from mirror.config.runtimes.agent_key import key_file, provide_key
from tests.benchmark.idle import resident_bytes
from tests.benchmark.measure import MEGABYTE, ROOT, Server, in_quiet_network, make_blob, nginx, workshop
from tests.benchmark.small_cluster import ASKED, HOLDER, PATH, agents, warm
from tests.lifecycle.versions import source

IDLE_S = 3.0
NGINX_PORT = 9441


def nginx_pair(stack: contextlib.ExitStack, directory: Path, blob: Path) -> list[Server]:
    """Start a holder and a relay, with buffers that are large enough for their best performance."""
    key = directory / "nginx.pem"
    trustme.CA().issue_cert("peer").private_key_and_cert_chain_pem.write_to_path(key)
    tls = f"ssl_protocols TLSv1.3; ssl_certificate {key}; ssl_certificate_key {key};"
    holder = f"root {blob.parent}; try_files /{blob.name} =404; output_buffers 2 256k;"
    relay = (
        f"proxy_pass https://127.0.0.1:{NGINX_PORT}; proxy_ssl_protocols TLSv1.3;"
        "proxy_buffering off; proxy_buffer_size 256k; proxy_buffers 4 256k;"
    )
    return [
        stack.enter_context(nginx(f"nginx {number}", NGINX_PORT + number, directory, rules, tls, tls=True))
        for number, rules in enumerate((holder, relay))
    ]


def cost(pair: list[Server], scheme: str, path: str, gigabytes: float) -> tuple[float, ...]:
    """Return the GB/s of one download, and the CPU-s/GB of the holder, of the relay and of both."""
    before, began = [each.cpu_s() for each in pair], time.monotonic()
    url = f"{scheme}://127.0.0.1:{pair[ASKED].port}{path}"
    subprocess.run(["curl", "--fail", "--silent", "--show-error", "--insecure", "-o", "/dev/null", url], check=True)
    rate = gigabytes / (time.monotonic() - began)
    holder_s, relay_s = ((pair[each].cpu_s() - before[each]) / gigabytes for each in (HOLDER, ASKED))
    return rate, holder_s, relay_s, holder_s + relay_s


def start(home: Path, code: Path, flags: dict[str, str]) -> tuple[float, float]:
    """Return the seconds until a new agent listens, and its MB of memory when it is idle."""
    home.mkdir()
    if not flags:
        provide_key(key_file(home / f"epoch{ASKED}"))
    with agents(home, code, 11_000, count=2, pairs=0, settings=flags) as pair:
        time.sleep(IDLE_S)
        return pair[ASKED].start_s, resident_bytes(pair[ASKED].process.pid) / 1e6


def main(rounds: int, megabytes: int, against: str | None) -> None:
    """Measure and report."""
    with workshop() as directory, contextlib.ExitStack() as stack:
        content = directory / "content"
        digest = make_blob(content, megabytes * MEGABYTE, 1)
        sides = {"plain": (ROOT, {"encrypt": "false"}, "http"), "encrypted": (ROOT, {}, "https")}
        if against:
            code = source(against, directory)
            encrypts = (code / "mirror/config/runtimes/agent_key.py").exists()  # since 0.16.0
            sides[against] = code, {}, "https" if encrypts else "http"
            if encrypts:
                sides[f"{against} plain"] = code, {"encrypt": "false"}, "http"
        baseline = nginx_pair(stack, directory, content / "blobs" / "sha256" / digest.hex)
        pairs, rows = {}, {name: [] for name in (*sides, "nginx")}
        for number, (name, (code, flags, scheme)) in enumerate(sides.items()):
            home = directory / f"side{number}"
            home.mkdir()
            (home / f"content{HOLDER}").symlink_to(content)
            if scheme == "https":
                provide_key(key_file(home / f"epoch{ASKED}"))
            port = 10_000 + 100 * number
            pairs[name] = stack.enter_context(agents(home, code, port, count=2, pairs=1, settings=flags))
        for _ in range(rounds + 1):
            warm(content, digest)
            for name, (_, _, scheme) in sides.items():
                rows[name].append(cost(pairs[name], scheme, PATH.format(digest), megabytes / 1000))
            rows["nginx"].append(cost(baseline, "https", "/blob", megabytes / 1000))
        started = {name: start(directory / f"start {name}", code, flags) for name, (code, flags, _) in sides.items()}
    titles = "GB/s", "holder", "relay", "both", "s to listen", "idle MB"
    print(f"{'':16}" + "".join(f"{each:>12}" for each in titles) + "    (CPU-s/GB)")
    for name, measured in rows.items():
        figures = *map(statistics.median, zip(*measured[1:], strict=True)), *started.get(name, ())
        print(f"{name:16}" + "".join(f"{each:12.2f}" for each in figures))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--against", metavar="COMMIT")
    options = parser.parse_args()
    in_quiet_network("tests.benchmark.peer_tls")
    main(options.rounds, options.megabytes, options.against)
