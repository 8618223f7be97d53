"""Measures the CPU time and memory of an agent's first start and restart, beside a containerd with many private images.

    python -m tests.benchmark.large_store [--objects N] [--against COMMIT] [--rounds N] [--default-port] [--keep DIR]

Each image has 20 objects of its own, and each repository five images. The registry's name has a port, which containerd
does not record, so the first start labels every object. `--default-port` leaves the port out. A start ends when the
agent has become idle. The sides take turns, each with a copy of the same database, and all figures are medians.
Needs root.
"""

import argparse
import asyncio
import compileall
import json
import re
import secrets
import shutil
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import grpc.aio
from aiohttp import web

from mirror.core.oci import OCI_MANIFEST, Digest
from mirror.stores.containerd.api.content_pb2 import COMMIT, WriteContentRequest
from mirror.stores.containerd.api.images_pb2 import GetImageResponse, Image
from mirror.stores.containerd.names import SOURCE_LABEL
from tests.benchmark.measure import ROOT, in_quiet_network, workshop
from tests.benchmark.small_cluster import known_pairs
from tests.lab import fetch_containerd
from tests.lab.control_group import cpu_s
from tests.lab.node import Node
from tests.lifecycle.versions import source

OBJECTS_PER_IMAGE: Final = 20
IMAGES_PER_REPOSITORY: Final = 5
HOST: Final = "registry.test"
REGISTRY_PORT: Final = 5000
METRICS_PORT: Final = 29994
CONTAINERD_START_S: Final = 300.0
IDLE_S: Final = 3.0
IDLE_SHARE: Final = 0.02
"""A start is over once the agent and containerd have used less than this share of a core for `IDLE_S`."""
CONFIG: Final = "application/vnd.oci.image.config.v1+json"
LAYER: Final = "application/vnd.oci.image.layer.v1.tar"
DATABASE: Final = "io.containerd.metadata.v1.bolt/meta.db"


class Cost(NamedTuple):
    """What a start took. The number of keys shows that the sides have done the same work."""

    cpu_s: float
    megabytes: float
    peak_megabytes: float
    keys: float


def image_objects(number: int) -> Iterator[tuple[bytes, dict[str, str]]]:
    """Yield an image's objects, the manifest last, each with the labels by which it keeps others from collection."""
    layers = [b"layer %d of %d" % (layer, number) for layer in range(OBJECTS_PER_IMAGE - 2)]
    rootfs = {"type": "layers", "diff_ids": [str(Digest.of(each)) for each in layers]}
    parts = [json.dumps({"architecture": "amd64", "os": "linux", "rootfs": rootfs}).encode(), *layers]
    yield from ((each, {}) for each in parts)
    described = [{"mediaType": LAYER, "digest": str(Digest.of(each)), "size": len(each)} for each in parts]
    described[0]["mediaType"] = CONFIG
    manifest = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": described[0], "layers": described[1:]}
    references = {f"containerd.io/gc.ref.content.{at}": str(Digest.of(each)) for at, each in enumerate(parts)}
    yield json.dumps(manifest).encode(), references


async def fill(node: Node, registry: str, images: int) -> None:
    """Write the objects, labels and records that pulls would leave. Real pulls would take an hour."""
    await node.ctr("leases", "create", "--id", "filling")
    metadata = (("containerd-namespace", "k8s.io"), ("containerd-lease", "filling"))
    async with grpc.aio.insecure_channel(f"unix:{node.socket}") as channel:
        write = channel.stream_stream("/containerd.services.content.v1.Content/Write")
        create = channel.unary_unary("/containerd.services.images.v1.Images/Create")

        async def commit(data: bytes, labels: dict[str, str]) -> None:
            digest = str(Digest.of(data))
            request = WriteContentRequest(action=COMMIT, ref=digest, expected=digest, data=data, labels=labels)
            async for _ in write(iter([request.SerializeToString()]), metadata=metadata):
                pass

        for number in range(images):
            name = f"team/app{number // IMAGES_PER_REPOSITORY}"
            objects = list(image_objects(number))
            await asyncio.gather(*(commit(data, labels | {SOURCE_LABEL + HOST: name}) for data, labels in objects))
            manifest = objects[-1][0]
            digest = Digest.of(manifest)
            target = {"media_type": OCI_MANIFEST, "digest": str(digest), "size": len(manifest)}
            for reference in (f":v{number}", f"@{digest}"):
                image = Image(name=f"{registry}/{name}{reference}", target=target)
                # A request to create a record has the same fields as this response.
                await create(GetImageResponse(image=image).SerializeToString(), metadata=metadata)
    await node.ctr("leases", "rm", "--sync", "filling")


async def until_idle(*pids: int) -> None:
    """Wait until the processes are idle."""
    before_s = -IDLE_S
    while (used_s := sum(map(cpu_s, pids))) - before_s > IDLE_SHARE * IDLE_S:
        before_s = used_s
        await asyncio.sleep(IDLE_S)


async def start_agent(node: Node, code: Path, home: Path, registry: str) -> Cost:
    """Run an agent of the checkout `code` until it is idle."""
    flags = {
        "name": "agent",
        "address": "127.0.0.1",
        "secret-file": home / "secret",
        "epoch-file": home / "epoch",
        "spool-dir": home / "spool",
        "registries-dir": node.certs_d,
        "store": "containerd",
        "containerd-socket": node.socket,
        "registries": f"{registry}=http://127.0.0.1:{REGISTRY_PORT}",
    }
    words = [str(word) for flag, value in flags.items() for word in (f"--{flag}", value)]
    with (node.directory / "agent.log").open("w") as log:
        agent = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "mirror", "serve", *words, cwd=code, stderr=log
        )
    try:
        await until_idle(agent.pid, node.containerd.pid)
        status = Path(f"/proc/{agent.pid}/status").read_text()
        now, peak = (int(re.findall(rf"{name}:\s+(\d+)", status)[0]) * 1024 / 1e6 for name in ("VmRSS", "VmHWM"))
        return Cost(cpu_s(agent.pid), now, peak, known_pairs(METRICS_PORT))
    finally:
        agent.terminate()
        await agent.wait()


async def start_twice(node: Node, code: Path, registry: str) -> tuple[Cost, Cost]:
    """Return the costs of a first start and of a restart."""
    shutil.copy(node.directory / "filled.db", node.root / DATABASE)
    await node.containerd.start()
    await node.ready(CONTAINERD_START_S)
    try:
        with workshop() as home:
            (home / "secret").touch(mode=0o600)
            (home / "secret").write_text(secrets.token_hex(32))
            return await start_agent(node, code, home, registry), await start_agent(node, code, home, registry)
    finally:
        await node.containerd.stop()


async def refuse(_: web.BaseRequest) -> web.Response:
    """Answer as a private registry does."""
    return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="private"'})


async def main(directory: Path, objects: int, registry: str, sides: dict[str, Path], rounds: int) -> None:
    """Measure and report."""
    shutil.rmtree(directory / "certs.d", ignore_errors=True)
    node = Node("node", None, "127.0.0.1", directory)  # in this process's network
    if not (directory / "filled.db").exists():
        await node.start()
        await fill(node, registry, objects // OBJECTS_PER_IMAGE)
        await until_idle(node.containerd.pid)
        await node.containerd.stop()
        shutil.copy(node.root / DATABASE, directory / "filled.db")
    rows: dict[str, list[Cost]] = {f"{start}, {name}": [] for start in ("first start", "restart") for name in sides}
    async with await asyncio.get_running_loop().create_server(web.Server(refuse), "127.0.0.1", REGISTRY_PORT):
        for _ in range(rounds):
            for name, code in sides.items():
                first, again = await start_twice(node, code, registry)
                rows[f"first start, {name}"].append(first)
                rows[f"restart, {name}"].append(again)
    print(f"{f'{objects:,} objects':28}{'CPU-s':>10}{'MB':>10}{'peak MB':>10}{'keys':>10}")
    for name, costs in rows.items():
        *medians, keys = map(statistics.median, zip(*costs, strict=True))
        print(f"{name:28}" + "".join(f"{each:10.1f}" for each in medians) + f"{keys:10.0f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--objects", type=int, default=10_000)
    parser.add_argument("--against", metavar="COMMIT")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--default-port", action="store_true")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the store for runs with the same options")
    options = parser.parse_args()
    fetch_containerd.use(fetch_containerd.choose())
    in_quiet_network("tests.benchmark.large_store")
    with workshop() as work:
        checkouts = {options.against: source(options.against, work)} if options.against else {}
        checkouts["this checkout"] = ROOT
        for each in checkouts.values():  # as an installation does
            compileall.compile_dir(each / "mirror", quiet=1)
            compileall.compile_dir(each / "gossip", quiet=1)
        name = HOST if options.default_port else f"{HOST}:{REGISTRY_PORT}"
        asyncio.run(main(options.keep or work / "node", options.objects, name, checkouts, options.rounds))
