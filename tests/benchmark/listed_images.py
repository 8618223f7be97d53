"""Measures what a long list of images costs an idle agent, against the same agents with an empty list.

One node's containerd has a copy of every image, and the other node has none. Each image has three shared layers and two
of its own. CPU is the process's user and kernel time. This needs root.

    python -m tests.benchmark.listed_images [--names N] [--counts N]
"""

import argparse
import asyncio
import io
import json
import tarfile
from pathlib import Path

from mirror.core.oci import Digest
from mirror.prefetch.automatic import COPIES_S
from tests.benchmark.figures import figure
from tests.benchmark.idle import resident_bytes, share_of_core
from tests.integration.agents import start_agents
from tests.lab import Lab
from tests.lab.images import HERE
from tests.support.workload_lists import write_list

ARCHIVE_IMAGES = 50
BUSY_SHARE = 0.02


def write_archive(file: Path, names: list[str]) -> None:
    files = {"oci-layout": b'{"imageLayoutVersion": "1.0.0"}'}

    def put(kind: str, document: object) -> dict:
        digest = Digest.of(data := json.dumps(document).encode())
        files[f"blobs/sha256/{digest.hex}"] = data
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": str(digest), "size": len(data)}

    def image(name: str) -> dict:
        layers = [put("layer.v1.tar", each) for each in (1, 2, 3, [name, 4], [name, 5])]
        config = put("config.v1+json", {"os": "linux", "architecture": HERE, "author": name})
        manifest = put("manifest.v1+json", {"schemaVersion": 2, "config": config, "layers": layers})
        return manifest | {"annotations": {"io.containerd.image.name": name}}

    files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": list(map(image, names))}).encode()
    with tarfile.open(file, "w") as archive:
        for path, data in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))


async def measure(count: int, counts: int) -> None:
    async with Lab.open() as lab:
        registry = await lab.add_registry()
        nodes = await lab.add_nodes(2)
        names = [f"{registry.name}/team/app-{number}:v1" for number in range(count)]
        archive, workloads = lab.directory / "images.tar", lab.directory / "workloads.json"
        for start in range(0, count, ARCHIVE_IMAGES):
            write_archive(archive, names[start : start + ARCHIVE_IMAGES])
            await nodes[0].ctr("images", "import", "--no-unpack", str(archive))
        flags = ("--prefetch-copies=1", f"--prefetch-workloads-file={workloads}", "--disk-free-min=0")
        pids = [each.process.pid for each in await start_agents(nodes, registry, extra=flags, within_s=600)]

        async def shares(seconds: float) -> list[float]:
            return await asyncio.gather(*(share_of_core(pid, seconds) for pid in pids))

        for listed in ([], names):
            write_list(workloads, listed)
            await asyncio.sleep(COPIES_S)
            while max(await shares(COPIES_S / 3)) > BUSY_SHARE:  # manifests are read, and copies are pinned
                pass
            for kind, pid, share in zip(("all", "no"), pids, await shares(counts * COPIES_S), strict=True):
                figure(f"{len(listed)} names, {kind} copies: CPU", 100 * share, "%")
                figure(f"{len(listed)} names, {kind} copies: memory", resident_bytes(pid) / 1e6, "MB")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="What listed images cost an idle agent.")
    parser.add_argument("--names", type=int, default=2000, help="the length of the list [default: %(default)s]")
    parser.add_argument("--counts", type=int, default=3, help="how many counts to measure [default: %(default)s]")
    options = parser.parse_args()
    asyncio.run(measure(options.names, options.counts))
