"""Shows which layers go through the mirror if containerd uses the SOCI snapshotter in its parallel pull mode.

    python -m tests.benchmark.soci PROGRAM

PROGRAM is the path of `soci-snapshotter-grpc`. SOCI keeps layers in containerd's content store, and has the agent as a
mirror in its own settings. Four nodes pull the same image one after the other, and each row shows how many copies of
its layers the registry sent. Needs root and the lab's tools.
"""

import argparse
import asyncio
import os
from pathlib import Path

from tests.benchmark.figures import figure
from tests.integration.agents import CLIENT_PORT, Agent, start_agents
from tests.lab import Image, Lab, Node, Registry
from tests.lab.fetch_containerd import fetch
from tests.lab.lab import FIRST_PORT
from tests.waiting import until

LAYERS = (40_000_000, 20_000_000, 2_000_000)
SOCI = """
[content_store]
type = "containerd"
containerd_address = "{socket}"

[pull_modes.parallel_pull_unpack]
enable = true
discard_unpacked_layers = false
concurrent_download_chunk_size = "8mb"
max_concurrent_downloads_per_image = 10
max_concurrent_unpacks_per_image = 10

[[resolver.host."{registry}".mirrors]]
host = "http://127.0.0.1:{port}"
insecure = true
"""
IMAGES = '[plugins."io.containerd.cri.v1.images"]'
CONTAINERD = """
[proxy_plugins.soci]
type = "snapshot"
address = "{socket}"

{images}
snapshotter = "soci"
disable_snapshot_annotations = false
"""


async def start_with_soci(node: Node, program: Path, registry: Registry) -> None:
    """Start SOCI, and a containerd that uses it."""
    socket, settings = node.directory / "soci.sock", node.directory / "soci.toml"
    settings.write_text(SOCI.format(socket=node.socket, registry=registry.name, port=CLIENT_PORT))
    flags = ("--address", socket, "--config", settings, "--root", node.directory / "soci")
    await node.process("soci", [program, *flags]).start()
    await until(socket.exists)
    config = node.directory / "config.toml"
    config.write_text(config.read_text().replace(IMAGES, CONTAINERD.format(socket=socket, images=IMAGES)))
    await node.start()


async def measure(case: str, agent: Agent, registry: Registry, image: Image) -> None:
    registry.forget()
    await (agent.pull(image) if agent.process.running else agent.node.pull(image.name))
    figure(f"{case}: copies from the registry", sum(map(registry.bytes_sent, image.layers())) / image.size(), "")
    if agent.process.running:
        served = await agent.metric("skvaller_content_bytes_total", face="client")
        figure("  copies through its agent", served / image.size(), "")


async def main(program: Path) -> None:
    async with Lab.open() as lab:
        registry = await lab.add_registry(f"{lab.gateway}:{FIRST_PORT}")  # SOCI reads no hosts.toml to find it
        image = await registry.publish("lib/app:v1", LAYERS)
        nodes = await lab.add_machines(3)
        await asyncio.gather(*(start_with_soci(node, program, registry) for node in nodes))
        first, second, stopped, ordinary = await start_agents([*nodes, *await lab.add_nodes(1)], registry)
        await measure("SOCI, no node has the image", first, registry, image)
        await measure("overlayfs, a node with SOCI has it", ordinary, registry, image)
        await measure("SOCI, two nodes have it", second, registry, image)
        await stopped.process.stop()
        await measure("SOCI, its agent is stopped", stopped, registry, image)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("program", type=Path)
    arguments = parser.parse_args()
    os.environ["PATH"] = f"{fetch('forky')}{os.pathsep}{os.environ['PATH']}"
    asyncio.run(main(arguments.program.resolve()))
