"""Runs a few real agents on loopback, each with a containerd content directory but no containerd."""

import contextlib
import http.client
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from mirror.core.oci import Digest
from tests.benchmark.measure import Server, server

HOLDER, ASKED = 0, 1
REGISTRY_PORT = 9001
KNOWN_S = 30.0
PATH = "/v2/registry.test/lib/app/blobs/{}"
"""The path as podman sends it. If containerd requested a blob repeatedly without storing it, an agent would suspect
corruption.
"""


@contextlib.contextmanager
def agents(
    home: Path, code: Path, port: int, *, count: int, pairs: int, settings: Mapping[str, object] | None = None
) -> Iterator[list[Server]]:
    """Run `count` agents of the checkout `code`, with the directories `content0` and so on in `home`.

    Wait until the agent `ASKED` knows `pairs` (object, holder) pairs.
    """
    (home / "secret").touch(mode=0o600)
    (home / "secret").write_text(secrets.token_hex(32))
    # Without containerd, the agents cannot see which repository a stored object belongs to.
    (home / "rules.toml").write_text('[registries."*"]\nauthorize = "open"\n')
    with contextlib.ExitStack() as stack:
        started = []
        for number in range(count):
            first = port + 10 * number
            names = ("client", "peer", "publish", "router", "metrics")
            flags = {f"{each}-port": first + offset for offset, each in enumerate(names)} | {
                "config": home / "rules.toml",
                "name": f"agent{number}",
                "address": "127.0.0.1",
                "seeds": f"127.0.0.1:{port + 3}",
                "secret-file": home / "secret",
                "epoch-file": home / f"epoch{number}",
                "spool-dir": home / f"spool{number}",
                "registries-dir": home / "certs.d",
                "store": "containerd",
                "containerd-socket": home / "none.sock",
                "containerd-content-dir": home / f"content{number}",
                "registries": f"registry.test=http://127.0.0.1:{REGISTRY_PORT}",
            }
            flags |= settings or {}
            words = [str(word) for flag, value in flags.items() for word in (f"--{flag}", value)]
            shell = f'cd /; PYTHONPATH="$0" PYTHONSAFEPATH=1 exec "$@" 2>"{home}/log{number}"'
            command = ("sh", "-c", shell, code, sys.executable, "-m", "mirror", "serve", *words)
            started.append(stack.enter_context(server(f"{home.name} {number}", first, *command)))
        deadline = time.monotonic() + KNOWN_S
        flags = 2 * count * (code / "mirror" / "admin" / "coverage").exists()  # earlier releases set no `UseFlag`
        while known_pairs(port + 10 * ASKED + 4) < pairs + flags:
            assert time.monotonic() < deadline, "the agents do not know each other"
            time.sleep(0.1)
        yield started


def warm(content: Path, digest: Digest) -> None:
    """Read a blob into the page cache, because some machines quickly drop unused pages."""
    subprocess.run(["cat", content / "blobs" / "sha256" / digest.hex], check=True, stdout=subprocess.DEVNULL)


def known_pairs(port: int) -> float:
    """Return the number of (object, holder) pairs that an agent knows, from its metrics."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    connection.request("GET", "/metrics")
    lines = connection.getresponse().read().decode().splitlines()
    connection.close()
    return next((float(line.split()[1]) for line in lines if line.startswith("skvaller_gossip_pairs ")), 0.0)
