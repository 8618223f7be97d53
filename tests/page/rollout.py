"""Draws the README's picture from a real rollout, in which ten agents fetch a new layer at the same moment.

`python -m tests.page.rollout` runs the rollout and writes the picture, an SVG that is animated by CSS alone.
"""

import asyncio
import sys
import tempfile
import time
from dataclasses import dataclass, field
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Final

import aiohttp
from starlette.middleware import Middleware

from mirror.commands.demo import scene
from mirror.commands.demo.scene import REPOSITORY, Agent, running_agents
from mirror.core.disk import DiskGuard
from mirror.core.observability.metrics import Metrics
from mirror.pull.oci_api.endpoints import create_registry
from mirror.stores.oci_layout import OciLayout
from tests.page.slow_registry import Throttled, make_layer
from tests.support.serving import serving

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

FILE: Final = Path(__file__).parent.parent.parent / "docs" / "images" / "rollout.svg"
STILL_FILE: Final = FILE.with_name("rollout-still.svg")
"""The final frame, for users who prefer reduced motion. Browsers do not pass that preference to an embedded image."""
NODES: Final = 10
LAYER_BYTES: Final = 48 * 1024 * 1024
PIECE_S: Final = 0.2
"""The registry's pause after each chunk of up to 1 MB."""
SAMPLE_S: Final = 0.2

LOOP_S: Final = 9
MOVING: Final = 0.8
"""The share of each loop that shows the rollout. The rest shows the final state."""
STEPS: Final = 24
WIDTH: Final = 800
TILE: Final = (74, 40)
ROW: Final = 78
COLUMNS: Final = 6

STYLE: Final = """
text { font: 13px system-ui, sans-serif; fill: #1c2126 }
.note { fill: #59636e }
.tile { fill: #fff; stroke: #c3c9cf }
.edge { fill: none; stroke: #c3c9cf }
.flow { fill: none; stroke: #0f766e; stroke-width: 2; stroke-dasharray: 3 9; opacity: 0; stroke-linecap: round }
.track { fill: #d9dde1 }
.fill { fill: #267c43; transform-box: fill-box; transform-origin: left }
.upstream { fill: #a85a17 }
@media (prefers-color-scheme: dark) {
text { fill: #e3e7ea } .note { fill: #98a3ae } .tile { fill: #181d23; stroke: #4a5561 } .edge { stroke: #4a5561 }
.flow { stroke: #4fb3a8 } .track { fill: #2c343d } .fill { fill: #4bb36c } .upstream { fill: #e39a55 }
}
@keyframes flow { to { stroke-dashoffset: -120 } }
"""
REDUCED: Final = "@media (prefers-reduced-motion: reduce) { * { animation: none !important } }"


@dataclass
class Rollout:
    """The source of each node ("" is the registry), and the share of the layer that it had after each `SAMPLE_S`."""

    givers: dict[str, str] = field(default_factory=dict)
    shares: dict[str, list[float]] = field(default_factory=dict)
    registry_copies: float = 0.0
    """How many copies of the layer the registry sent."""


async def play(directory: Path) -> Rollout:
    """Let ten agents fetch a layer, and watch them."""
    digest = await asyncio.to_thread(make_layer, directory / "registry", LAYER_BYTES)
    layout = OciLayout(directory / "registry", sys.maxsize, guard=DiskGuard())
    slow = Middleware(Throttled, pause_s=PIECE_S)
    metrics = Metrics()
    registry = create_registry(layout, metrics.listener("client"), [slow], itself=REPOSITORY.registry)
    names = [f"node-{number}" for number in range(1, NODES + 1)]
    got = dict.fromkeys(names, 0)
    rollout = Rollout(shares={name: [] for name in names})
    async with (
        serving(registry) as url,
        running_agents(names, directory, url) as agents,
        aiohttp.ClientSession() as session,
        asyncio.TaskGroup() as tasks,
    ):
        pulls = [tasks.create_task(_read(session, agent, digest, got)) for agent in agents]
        recording = tasks.create_task(_record_sources(session, agents[0], digest, rollout.givers))
        while not all(pull.done() for pull in pulls):
            for name, size in got.items():
                rollout.shares[name].append(size / LAYER_BYTES)
            await asyncio.sleep(SAMPLE_S)
        recording.cancel()
        rollout.registry_copies = sum(metrics.client_bytes().values()) / LAYER_BYTES
    return rollout


async def _read(session: aiohttp.ClientSession, agent: Agent, digest: str, got: dict[str, int]) -> None:
    path = f"{agent.url}/v2/{REPOSITORY.name}/blobs/{digest}?ns={REPOSITORY.registry}"
    async with session.get(path, timeout=aiohttp.ClientTimeout()) as response:
        async for chunk in response.content.iter_any():
            got[agent.name] += len(chunk)


async def _record_sources(session: aiohttp.ClientSession, agent: Agent, digest: str, givers: dict[str, str]) -> None:
    while True:
        async with session.get(f"{agent.url}/-/api/herd?digest={digest}&registry={REPOSITORY.registry}") as response:
            herd = await response.json()
        givers.update({node["name"]: node["giver"] for node in herd["nodes"] if node["taking"]})
        await asyncio.sleep(1)


def draw(rollout: Rollout, *, moves: bool = True) -> str:
    """Draw the chain of nodes. With `moves` their bars fill as in the rollout; otherwise they are full."""
    places = _places(rollout.givers)
    height = round(max(y for _, y in places.values())) + 94
    first = next(rollout.shares[name] for name, giver in rollout.givers.items() if not giver)
    rest = [shares for name, shares in rollout.shares.items() if rollout.givers.get(name)]
    others = [sum(each) / len(rest) for each in zip(*rest, strict=True)]
    parts, rules = list[str](), [STYLE]
    for number, (name, giver) in enumerate(rollout.givers.items()):
        parts.append(_edge(places[giver], places[name], f"e{number}"))
        rules.append(_moves(f"e{number}", _while_moving(rollout.shares[name]), "flow 3s linear infinite, "))
    parts.append(_tile(places[""], "registry"))
    for number, name in enumerate(rollout.givers):
        parts.append(_tile(places[name], name, f"n{number}", "" if rollout.givers[name] else " upstream"))
        rules.append(_moves(f"n{number}", _widths(rollout.shares[name])))
    registry, nodes = round(rollout.registry_copies, 1), round(len(rest) + 1 - rollout.registry_copies, 1)
    copies = [
        (f"From the registry: {registry:g} {'copy' if registry == 1 else 'copies'}", first, registry, " upstream"),
        (f"From other nodes: {nodes:g} copies", others, nodes, ""),
    ]
    for number, (text, shares, size, kind) in enumerate(copies):
        top, long = height - 44 + 24 * number, 500 * size / len(rest)
        parts.append(f'<text x="20" y="{top + 10}">{text}</text>')
        parts.append(f'<rect class="fill{kind} t{number}" x="230" y="{top}" width="{long:.0f}" height="11" rx="3"/>')
        rules.append(_moves(f"t{number}", _widths(shares)))
    style = "\n".join([*rules, REDUCED]) if moves else STYLE
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img">\n'
        f"<title>{len(rollout.givers)} nodes fetch a new layer at the same moment</title>\n"
        f"<style>{style}</style>\n" + "\n".join(parts) + "\n</svg>\n"
    )


def _places(givers: Mapping[str, str]) -> dict[str, tuple[float, float]]:
    """Where each node is drawn: the chain runs to the right in the first row, and back in the second."""
    chain = [""]
    while readers := [reader for reader, source in givers.items() if source == chain[-1]]:
        chain.append(readers[0])
    assert len(chain) == len(givers) + 1, f"no chain: {givers}"
    places = {}
    for number, name in enumerate(chain):
        row, column = divmod(number, COLUMNS)
        column = COLUMNS - 1 - column if row % 2 else column
        places[name] = WIDTH * (column + 0.5) / COLUMNS, TILE[1] / 2 + 6 + row * ROW
    return places


def _tile(place: tuple[float, float], name: str, bar: str = "", kind: str = "") -> str:
    (x, y), (width, height) = place, TILE
    left, top = x - width / 2, y - height / 2
    parts = [
        f'<rect class="tile" x="{left:.0f}" y="{top:.0f}" width="{width}" height="{height}" rx="6"/>',
        f'<text x="{x:.0f}" y="{y + (0 if bar else 5):.0f}" text-anchor="middle">{escape(name)}</text>',
    ]
    if bar:
        size = f'x="{left + 8:.0f}" y="{y + 7:.0f}" width="{width - 16}" height="6" rx="3"'
        parts += [f'<rect class="track" {size}/>', f'<rect class="fill{kind} {bar}" {size}/>']
    return "".join(parts)


def _edge(source: tuple[float, float], reader: tuple[float, float], name: str) -> str:
    """From center to center; the tiles are drawn over its ends."""
    path = f"M{source[0]:.0f} {source[1]:.0f}L{reader[0]:.0f} {reader[1]:.0f}"
    return f'<path class="edge" d="{path}"/><path class="flow {name}" d="{path}"/>'


def _sampled(shares: Sequence[float]) -> Iterator[tuple[float, float]]:
    """The keyframes of a loop: each position in percent, with the downloaded share at that time."""
    for step in range(STEPS + 1):
        place = min(len(shares) - 1, round(step * len(shares) / STEPS))
        yield 100 * MOVING * step / STEPS, 1.0 if step == STEPS else shares[place]


def _widths(shares: Sequence[float]) -> str:
    points = "".join(f"{at:.1f}%{{transform:scaleX({share:.3f})}}" for at, share in _sampled(shares))
    return points + "100%{transform:scaleX(1)}"


def _while_moving(shares: Sequence[float]) -> str:
    return "".join(f"{at:.1f}%{{opacity:{int(0 < share < 1)}}}" for at, share in _sampled(shares)) + "100%{opacity:0}"


def _moves(name: str, points: str, more: str = "") -> str:
    return f".{name}{{animation:{more}{name} {LOOP_S}s linear infinite}}@keyframes {name}{{{points}}}"


async def main() -> None:
    """Run the rollout and write both pictures."""
    began = time.monotonic()
    scene.START_TIMEOUT_S = 300.0  # ten interpreters on a busy machine
    with tempfile.TemporaryDirectory() as directory:
        rollout = await play(Path(directory))
    FILE.write_text(draw(rollout))
    STILL_FILE.write_text(draw(rollout, moves=False))
    sys.stdout.write(f"{FILE}: {FILE.stat().st_size:,} bytes, after {time.monotonic() - began:.0f} s\n")


if __name__ == "__main__":
    asyncio.run(main())
