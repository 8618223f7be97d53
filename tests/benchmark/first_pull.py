"""Measures how much longer the first pull of a new image takes through the mirror, in an idle cluster.

    python -m tests.benchmark.first_pull [--pulls N] [--away-ms N] [--registry-ms N] [--without fetches]
        [--containerd] [--pins]

Four agents, each in its own network namespace, take turns pulling an image of 12 small layers that no node has. As the
baseline, the same client then pulls the same image directly from the registry.

`--away-ms` delays each request to a coordinator, as between zones. `--registry-ms` delays each response of the
registry. `--without` adds four agents that fetch nothing before a client asks, and they alternate with the others.

With `--containerd` real runtimes pull and unpack, and the baseline is four nodes without an agent. Four more pull
through a plain nginx proxy, which shows what any proxy costs.

With `--pins` real runtimes discard layers, and agents pin each layer before they serve it. The baseline is four agents
that pin a layer only when its file appears. Needs root and the lab's tools.
"""

import argparse
import asyncio
import statistics
from pathlib import Path

from mirror.p2p.coordination.claims import YOUNG_S
from mirror.p2p.transfers.early import AHEAD
from tests.benchmark.dead_ends import LAYERS, pull
from tests.benchmark.figures import figure
from tests.integration.agents import CLIENT_PORT, READY_TIMEOUT_S, ROOT, ROUTER_PORT, Agent, all_met, start_agents
from tests.integration.containerd.pinning import add_discarding_node
from tests.lab import Lab, Node, Registry

AGENTS = 4
SETTLE_S = 0.4
"""The pause between two pulls, so that the agents' work after one does not delay the next."""
PROXY = """
daemon off; user root; pid {directory}/nginx.pid; events {{}}
http {{
  access_log off;
  upstream registry {{ server {registry}; keepalive 16; }}
  server {{
    listen 127.0.0.1:{port};
    location / {{
      proxy_pass http://registry; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_buffering off; proxy_buffer_size 128k; proxy_buffers 4 128k;
    }}
  }}
}}
"""


CHANGED = """
import asyncio
from mirror.p2p.coordination import claims
from mirror.p2p.transfers import early

early.AHEAD = {fetches}
ask = claims.Claims._ask

async def ask_late(*arguments):
    await asyncio.sleep({away_s})
    return await ask(*arguments)

claims.Claims._ask = ask_late
"""


PINS_LATE = """
from mirror.stores.containerd.pins import Pins

Pins.expect = lambda *_: None
"""


def changed(directory: Path, away_s: float, fetches: int = AHEAD) -> Path:
    """Return the code of agents with distant coordinators, which fetch this many blobs ahead."""
    return patched(directory, CHANGED.format(fetches=fetches, away_s=away_s))


def patched(directory: Path, patch: str) -> Path:
    """Return a directory with the packages and a sitecustomize.py that patches them when Python starts."""
    directory.mkdir()
    for name in ("gossip", "mirror"):
        (directory / name).symlink_to(ROOT / name)
    (directory / "sitecustomize.py").write_text(patch)
    return directory


async def cluster(lab: Lab, registry: Registry, code: Path) -> list[Node]:
    """Start nodes whose agents store nothing themselves, as when a runtime stores the pulled images."""
    nodes = await lab.add_machines(AGENTS)
    seeds = ",".join(f"{node.address}:{ROUTER_PORT}" for node in nodes)
    store = ("--store", "oci-layout", "--layout-bytes-max", "0", "--layout-dir")
    agents = [Agent(node, seeds, [registry], (*store, str(node.directory / "layout")), code) for node in nodes]
    await asyncio.gather(*(agent.start(READY_TIMEOUT_S) for agent in agents))
    await all_met(agents)
    return nodes


async def start_proxy(node: Node, registry: Registry) -> None:
    """Start an nginx in place of the node's agent."""
    configuration = node.directory / "nginx.conf"
    configuration.write_text(PROXY.format(directory=node.directory, registry=registry.address, port=CLIENT_PORT))
    await node.process("nginx", ["nginx", "-c", configuration, "-e", "stderr"]).start()
    (node.certs_d / registry.name / "hosts.toml").write_text(f'server = "http://127.0.0.1:{CLIENT_PORT}"\n[host]\n')


async def with_containerd(pulls: int, registry_s: float) -> None:
    async with Lab.open() as lab:
        registry = await lab.add_registry()
        _, proxied, mirrored = names = ["from the registry itself", "through nginx", "through the mirror"]
        sides = {side: await lab.add_nodes(AGENTS) for side in names}
        await asyncio.gather(*(start_proxy(node, registry) for node in sides[proxied]))
        await start_agents(sides[mirrored], registry)
        await compare(sides, registry, pulls, registry_s)


async def with_pins(pulls: int, registry_s: float) -> None:
    async with Lab.open() as lab:
        registry, sides = await lab.add_registry(), {}
        for side, code in {"with late pins": patched(lab.directory / "late", PINS_LATE), "with pins": ROOT}.items():
            sides[side] = [await add_discarding_node(lab) for _ in range(AGENTS)]
            await start_agents(sides[side], registry, extra=("--containerd-pin-bytes-max", "1G"), code=code)
        await compare(sides, registry, pulls, registry_s)


async def compare(sides: dict[str, list[Node]], registry: Registry, pulls: int, registry_s: float) -> None:
    """Pull new images on all sides in turns, and print how each side compares with the first."""
    baseline, *others = names = list(sides)
    images = [await registry.publish(f"lib/new{number}:v1", LAYERS) for number in range(pulls)]
    await asyncio.sleep(YOUNG_S)
    registry.be_away(registry_s)
    took: dict[str, list[float]] = {side: [] for side in sides}
    for number, image in enumerate(images):
        first = number % len(names)
        for side in names[first:] + names[:first]:
            took[side].append(await sides[side][number % AGENTS].pull(image.name))
            await asyncio.sleep(SETTLE_S)
    for side, times in took.items():
        figure(f"a pull {side}, median", 1000 * statistics.median(times), "ms")
    for side in others:
        ratio = statistics.median(ours / theirs for ours, theirs in zip(took[side], took[baseline], strict=True))
        figure(f"extra time {side}, median", 100 * (ratio - 1), "%")


async def main(pulls: int, away_s: float, registry_s: float, without: str) -> None:
    async with Lab.open() as lab:
        registry = await lab.add_registry()
        clusters = {"": await cluster(lab, registry, changed(lab.directory / "with", away_s))}
        if without:
            code = changed(lab.directory / "without", away_s, **{without: 0})
            clusters[f", without early {without}"] = await cluster(lab, registry, code)
        registry.be_away(registry_s)
        took: dict[str, list[float]] = {name: [] for name in (*clusters, "direct")}
        for number in range(pulls):
            image = await registry.publish(f"lib/new{number}:v1", LAYERS)
            for name in sorted(clusters, reverse=bool(number % 2)):
                node = clusters[name][number % AGENTS]
                took[name].append(await pull(node, f"http://127.0.0.1:{CLIENT_PORT}", registry, image))
            took["direct"].append(await pull(clusters[""][number % AGENTS], registry.url, registry, image))
        direct = statistics.median(took.pop("direct"))
        figure("a pull from the registry itself, median", 1000 * direct, "ms")
        for name, times in took.items():
            figure(f"through the mirror{name}", 1000 * statistics.median(times), "ms")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pulls", type=int, default=40)
    parser.add_argument("--away-ms", type=float, default=0.0)
    parser.add_argument("--registry-ms", type=float, default=0.0)
    parser.add_argument("--without", choices=["fetches"], default="")
    parser.add_argument("--containerd", action="store_true")
    parser.add_argument("--pins", action="store_true")
    options = parser.parse_args()
    if options.pins:
        asyncio.run(with_pins(options.pulls, options.registry_ms / 1000))
    elif options.containerd:
        asyncio.run(with_containerd(options.pulls, options.registry_ms / 1000))
    else:
        asyncio.run(main(options.pulls, options.away_ms / 1000, options.registry_ms / 1000, options.without))
