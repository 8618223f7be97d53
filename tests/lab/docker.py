"""Runs a real Docker Engine as a service of a booted machine (`tests.lab.booted`), with a local Docker Hub.

    async with docker_host(node, CLASSIC) as machine:  # a node of `lab.add_machines`
        await machine.run("docker pull app:v1")

The engines are Debian's packages, which are downloaded once and never installed on the host. The machine has its own
data root and no name server. Docker Hub's names resolve to the lab's gateway, where `docker_hub` listens.
"""

import asyncio
import json
import ssl
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from tests.lab.booted import booted
from tests.lab.cache import FetchError, cached
from tests.lab.fetch_containerd import unpack
from tests.lab.process import run
from tests.lab.requirements import require, skip_or_fail

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping
    from pathlib import Path

    from tests.lab import Lab, Registry
    from tests.lab.booted import Booted
    from tests.lab.node import Node

HUB_NAMES = ("registry-1.docker.io", "auth.docker.io", "index.docker.io", "docker.io")
DAEMON_JSON = {"iptables": False, "bridge": "none", "ip-forward": False, "ip-masq": False}
"""Containers get no network: run them with `--network none`."""

SCRIPT = r"""
set -e
cd /opt/docker
for each in usr/bin/* usr/sbin/*; do rm -f "/usr/local/bin/${each##*/}" && ln -sf "/opt/docker/$each" "/$each"; done
if [ -d usr/libexec/docker ]; then rm -rf /usr/libexec/docker && ln -s /opt/docker/usr/libexec/docker /usr/libexec; fi
find . -name docker.service -exec cp {} /lib/systemd/system \; -o -name docker.socket -exec cp {} /lib/systemd/system \;
groupadd --force --system docker
mkdir -p /etc/containerd
systemctl daemon-reload
"""


@dataclass(frozen=True, slots=True)
class Engine:
    """A Docker version: the packages of a Debian release, with their daemon.json and containerd's config.toml."""

    suite: str
    packages: tuple[str, ...]
    daemon_json: Mapping[str, Any] = field(default_factory=dict)
    containerd_config: str = ""


CLASSIC = Engine("bookworm", ("docker.io",))
"""Docker 20.10 with the classic image store, and a containerd that has its CRI plugin, as Debian ships them."""
CONTAINERD_STORE = Engine(
    "forky",
    ("docker.io", "docker-cli", "docker-buildx", "containerd"),
    {"features": {"containerd-snapshotter": True}, "ip6tables": False},
    'disabled_plugins = ["cri"]\n',
)
"""Docker 28 or later with the containerd image store, and containerd without CRI, as Docker's own packages ship it."""


def fetch(engine: Engine) -> Path:
    """Return the directory of an engine's unpacked packages. Skip or fail the test if the download fails."""
    try:
        return cached(f"docker/{engine.suite}", lambda work: unpack(work, engine.suite, *engine.packages))
    except FetchError as error:
        skip_or_fail(f"Docker of Debian {engine.suite} cannot be fetched: {error}")


@asynccontextmanager
async def docker_host(
    node: Node, engine: Engine, daemon_json: Mapping[str, Any] | None = None, trusts: Path | None = None
) -> AsyncIterator[Booted]:
    """Boot a machine that runs Docker. `daemon_json` adds settings, and `trusts` is a PEM certificate to trust."""
    async with booted(node, await asyncio.to_thread(fetch, engine)) as machine:
        await machine.run(SCRIPT)
        gateway = f"{node.address.rpartition('.')[0]}.1"
        machine.path("/etc/hosts").write_text(f"127.0.0.1 localhost {node.name}\n{gateway} {' '.join(HUB_NAMES)}\n")
        if trusts is not None:
            machine.path("/etc/ssl/certs/ca-certificates.crt").write_bytes(trusts.read_bytes())
        machine.path("/etc/docker").mkdir()
        settings = {**DAEMON_JSON, **engine.daemon_json, **(daemon_json or {})}
        machine.path("/etc/docker/daemon.json").write_text(json.dumps(settings))
        if engine.containerd_config:
            machine.path("/etc/containerd/config.toml").write_text(engine.containerd_config)
        await machine.run("systemctl start docker || { journalctl --no-pager -n 40; false; }")
        yield machine


@asynccontextmanager
async def docker_hub(lab: Lab, registry: Registry) -> AsyncIterator[Path]:
    """Serve a registry with TLS at port 443 of the gateway, under Docker Hub's names. Yields the certificate."""
    require("openssl")
    certificate, key = lab.directory / "hub.pem", lab.directory / "hub.key"
    names = ",".join([*(f"DNS:{name}" for name in HUB_NAMES), f"IP:{lab.gateway}"])
    await run(
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2"),
        *("-subj", "/CN=hub", "-addext", f"subjectAltName={names}", "-keyout", key, "-out", certificate),
    )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    host, _, port = registry.address.partition(":")
    tasks, writers = set(), []

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.add(asyncio.current_task())
        writers.append(writer)
        with suppress(OSError):
            answers, requests = await asyncio.open_connection(host, int(port))
            writers.append(requests)
            await asyncio.gather(_copy(reader, requests), _copy(answers, writer))
        writer.close()

    server = await asyncio.start_server(forward, lab.gateway, 443, ssl=context)
    try:
        yield certificate
    finally:
        server.close()
        for writer in writers:
            writer.transport.abort()
        await asyncio.gather(*filter(None, tasks))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    writer.close()
