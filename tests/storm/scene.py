"""Sets up the nodes of a storm: several with an agent, and one control node without."""

import asyncio
import shutil
import subprocess
import tempfile
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from tests.integration.agents import ROOT, ROUTER_PORT, Agent, all_met
from tests.lab import Image, Lab, Node, Registry, require
from tests.lab.links import limit
from tests.lifecycle.versions import eager, set_constant
from tests.support.eager_ranges import EAGER_RANGES

SMALL_DISK = "16m"
"""The file system on which an agent keeps its spool and its epoch file; a fault can fill it."""
RUNTIME_DISK = "256m"
"""The file system of each containerd's content store; a fault can shrink it."""
IMAGES = ([40_000, 300_000, 9_000_000], [12_000_000], [1_000_000, 1_000_000, 1_000_000, 2_000_000], [20_000, 5_000_000])
"""The layer sizes of each image. Small layers are verified before they are served, and large ones are streamed."""
IN_PIECES = ([12_000_000, 300_000], [9_000_000, 11_000_000], [15_000_000])
START_S_MAX = 180
PIECE_BYTES = 1 << 20
RANGES = ("--registry-connections", "16")
"""The lab's registry does not redirect, so it gets ranges only with this setting."""
MBIT = 100
"""The link speed for storms with pieces or ranges. A layer then takes a second, in which other nodes can request it."""


@dataclass
class Scene:
    """Everything that a fault can affect. `holders` are the nodes that already have this round's image."""

    registry: Registry
    agents: list[Agent]
    control: Node
    images: list[Image]
    image: Image
    holders: list[Agent] = field(default_factory=list)
    well: list[Agent] = field(default_factory=list)
    """The agents that no fault has hit in this round."""

    def victim(self, rng: Random) -> Agent:
        """Pick an agent and remove it from `well`, so that each agent has at most one fault at a time."""
        return self.well.pop(rng.randrange(len(self.well)))


@asynccontextmanager
async def opened(nodes: int, *, pieces: bool, ranges: bool = False) -> AsyncGenerator[Scene]:
    """Run a cluster of `nodes` nodes with agents, and the control node.

    With `pieces`, the agents' thresholds are lowered so that they exchange the layers in pieces. With `ranges`, the
    agents download all layers from the registry in parallel ranges.
    """
    require("mount", "nft")
    with tempfile.TemporaryDirectory(prefix="skvaller-storm-") as work:
        code = eager(Path(work), PIECE_BYTES) if pieces else ROOT
        code = _with_eager_ranges(code, Path(work, "ranges")) if ranges else code
        sizes, mbit = (IN_PIECES, MBIT) if pieces or ranges else (IMAGES, None)
        async with _cluster(nodes, sizes, code, mbit, RANGES if ranges else ()) as scene:
            yield scene


def _with_eager_ranges(code: Path, copy: Path) -> Path:
    for package in ("gossip", "mirror"):
        shutil.copytree(code / package, copy / package, ignore=shutil.ignore_patterns("__pycache__"))
    for name, value in EAGER_RANGES.items():
        *module, constant = name.split(".")
        set_constant(copy, constant, value, "/".join(module) + ".py")
    return copy


@asynccontextmanager
async def _cluster(
    nodes: int, sizes: Sequence[Sequence[int]], code: Path, mbit: int | None, flags: Sequence[str]
) -> AsyncGenerator[Scene]:
    async with Lab.open() as lab:
        registry = await lab.add_registry()
        images = [await registry.publish(f"lib/storm{number}:v1", layers) for number, layers in enumerate(sizes)]
        *mirrored, control = await lab.add_nodes(nodes + 1)
        if mbit is not None:
            for node in (*mirrored, control):
                await limit(node, mbit)
        agents = [_agent(node, mirrored, registry, code, flags) for node in mirrored]
        await asyncio.gather(*(agent.start(START_S_MAX) for agent in agents))
        for agent in agents:
            await agent.configure_containerd()
        await all_met(agents)
        yield Scene(registry, agents, control, images, images[0])


def small_disk(agent: Agent) -> str:
    """Return the mount point of the agent's small file system."""
    return str(agent.node.directory / "small")


def _agent(node: Node, nodes: Sequence[Node], registry: Registry, code: Path, flags: Sequence[str]) -> Agent:
    small = node.directory / "small"
    small.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK}", "tmpfs", small], check=True)
    node.content_dir.mkdir(exist_ok=True)  # containerd 2.1 creates it at its first pull
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={RUNTIME_DISK}", "tmpfs", node.content_dir], check=True)
    (node.content_dir / "ingest").mkdir()
    seeds = ",".join(f"{each.address}:{ROUTER_PORT}" for each in nodes)
    # As on a real node, the agent reads the runtime's hosts.toml files, and so knows that both use the same host.
    extra = "--spool-dir", small / "spool", "--epoch-file", small / "epoch", "--registries-dir", node.certs_d, *flags
    return Agent(node, seeds, [registry], extra, code)
