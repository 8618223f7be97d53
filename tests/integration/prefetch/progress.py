"""Starts prefetch jobs, and reads their progress from a node's containerd."""

import json
import shlex
from typing import TYPE_CHECKING, Any

from mirror.prefetch.runtime_puller import IMAGE_LABEL
from mirror.prefetch.staging import STAGED_LEASE
from mirror.stores.containerd import client, cri
from tests.integration.agents import COMMAND, ROOT, Agent, start_agents
from tests.lab.process import run
from tests.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.lab import Node, Registry

WITHIN_S = 60.0
LEASES = "skvaller-prefetch-"


async def has(node: Node, image: str) -> bool:
    """Whether a kubelet finds an image on a node."""
    async with cri.connect(node.socket) as runtime:
        return await runtime.has(image)


async def leases(node: Node) -> list[str]:
    """Return the leases that prefetching holds on a node."""
    async with client.connect(node.socket) as containerd:
        return [lease for lease in await containerd.leases("k8s.io") if lease.startswith(LEASES)]


async def staged(node: Node, namespace: str = "k8s.io") -> list[str]:
    """The images that are staged on a node."""
    async with client.connect(node.socket) as containerd:
        found = await containerd.leases(namespace)
    return sorted(labels[IMAGE_LABEL] for lease, labels in found.items() if lease.startswith(STAGED_LEASE))


async def arrived(node: Node, image: str, within_s: float = WITHIN_S) -> None:
    """Wait for an image."""

    async def there() -> bool:
        return await has(node, image)

    await until(there, within_s)


async def started(node: Node, *registries: Registry, **settings: object) -> tuple[Agent, Path]:
    """Start an agent with these settings in a file. Returns the agent and the file."""
    file = node.directory / "skvaller.toml"
    write(file, **settings)
    (agent,) = await start_agents([node], *registries, extra=("--config", str(file)))
    return agent, file


def write(file: Path, **settings: object) -> None:
    """Write a settings file. The values are formatted as JSON, which is valid TOML for them."""
    file.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))


async def slow_down(node: Node, mbit: int = 80) -> None:
    """Limit the bandwidth towards a node."""
    limit = ("tbf", "rate", f"{mbit}mbit", "burst", "64kb", "latency", "50ms")
    await run("tc", "qdisc", "add", "dev", node.link, "root", *limit)


async def halfway(node: Node, bytes_min: int = 4_000_000) -> bool:
    """Whether containerd has more than `bytes_min` of an unfinished download."""
    try:
        sizes = [each.stat().st_size for each in (node.content_dir / "ingest").glob("*/data")]
    except FileNotFoundError:  # containerd has just committed a download
        return False
    return any(size > bytes_min for size in sizes)


async def nothing_left(node: Node) -> bool:
    """Whether prefetching has no lease left on a node."""
    return await leases(node) == []


async def prefetch(agent: Agent, *arguments: str) -> dict[str, Any]:
    """Run `skvaller prefetch` with the cluster secret, and return its JSON output even if it fails."""
    secret = str(agent.node.directory / "secret")
    command = shlex.join([*COMMAND, "prefetch", "--json", "--secret-file", secret, *arguments])
    said = await agent.node.run("sh", "-c", f"{command}; true", environment={"PYTHONPATH": str(ROOT)})
    return json.loads(said)


async def reasons(agent: Agent, *images: str) -> str:
    """Prefetch images on the agent's own node. Returns the reasons for any failures."""
    rollout = await prefetch(agent, "--wait", "--timeout", "60s", "--nodes", agent.node.name, *images)
    return rollout["nodes"][0]["reason"]
