"""Runs the demo's steps, which `mirror.commands.demo.run` lists, and checks that they had the expected results.

Each node pulls the demo's image in turn. The demo times these pulls, and checks which source served each of them.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rich.console import Console

from mirror.commands.demo.client import PullError, pull
from mirror.commands.demo.scene import (
    LOADED,
    REPOSITORY,
    TAG,
    DemoRegistry,
    SceneError,
    build_demo_image,
    known_everywhere,
    knows_loaded,
    load,
    notice_outage,
    prefetch,
    running_agents,
)
from mirror.commands.demo.view import Claim, Pulled, View
from mirror.core.background_tasks import shielded

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.commands.demo.scene import Agent

NODES: Final = ("node-a", "node-b", "node-c")
AHEAD: Final = "node-d"
"""The node that prefetches the image before it is pulled there."""


async def run_story(*, once: bool) -> int:
    """Run the demo in a temporary directory, and return the exit code."""
    view = View(Console(highlight=False, soft_wrap=True))
    with tempfile.TemporaryDirectory(prefix="skvaller-demo-") as name:
        try:
            return await _run_story(Path(name), view, once=once)
        except (PullError, SceneError) as error:
            view.say(f"The demo failed: {error}")
            return 1


async def _run_story(directory: Path, view: View, *, once: bool) -> int:
    view.say(f"Building {REPOSITORY}:{TAG} from Python's standard library")
    layout = directory / "registry"
    building = asyncio.create_task(asyncio.to_thread(build_demo_image, layout))
    try:
        size = await shielded(building)
    except asyncio.CancelledError:
        # Wait for the build. Otherwise its thread would write to the directory while that is being removed.
        await asyncio.wait([building])
        raise
    async with DemoRegistry(layout) as registry:
        view.say(f"The registry {registry.url} has it ({size / 1e6:.0f} MB of files). Starting {len(NODES) + 1} agents")
        async with running_agents([*NODES, AHEAD], directory, registry.url, push=True, say=view.say) as agents:
            if not once:
                view.page(agents[len(NODES) - 1])  # it pulls from two peers, so its page shows savings
            pulls = await _pull_everywhere(agents, registry, view)
            claims = [*check(pulls), await _load_and_pull(agents, directory, view)]
            view.table(pulls)
            view.claims(claims)
            all_true = all(claim.held for claim in claims)
            if all_true and not once:
                view.invite(agents, pulls[-1].objects[-1])
                with suppress(asyncio.CancelledError):  # Ctrl-C is the normal way to end
                    await asyncio.Event().wait()
            return 0 if all_true else 1


async def _pull_everywhere(agents: Sequence[Agent], registry: DemoRegistry, view: View) -> list[Pulled]:
    pulls: list[Pulled] = []
    # The number of index entries that every agent should have. At first there is one per agent, which advertises that
    # the agent accepts pushed images.
    pairs = len(agents)
    for agent in agents:
        if agent.name == NODES[-1]:
            await registry.stop()
            view.say("The registry is stopped")
            view.say("  each node's first request retries it for 10 s, so that a short failure gives no old image")
            await notice_outage(agents)
            pairs += len(agents)  # each agent reports the outage
            await known_everywhere(agents, pairs)
        if agent.name == AHEAD:
            view.say(f"{agent.name} prefetches it: skvaller prefetch --nodes {agent.name}")
            await prefetch(agents[0], agent)
        view.say(f"{agent.name} pulls")
        requests = registry.requests
        size = registry.bytes
        started = time.perf_counter()
        try:
            with view.pulling() as progress:
                objects = await pull(agent.url, REPOSITORY, TAG, progress)
        except PullError:
            for each in agents:
                each.check_alive()
            raise
        ended = time.perf_counter()
        # The node now advertises each object. The nodes that pulled before the registry was stopped resolved the tag
        # there, so they also advertise the tag.
        pairs += len(objects) + (1 if agent.name in NODES[:-1] else 0)
        await known_everywhere(agents, pairs)
        pulls.append(Pulled(agent.name, objects, ended - started, registry.requests - requests, registry.bytes - size))
        view.say(f"  gossip told all agents within {(time.perf_counter() - ended) * 1000:.0f} ms")
    return pulls


async def _load_and_pull(agents: Sequence[Agent], directory: Path, view: View) -> Claim:
    first = agents[0]
    last = agents[-1]
    view.say(f"{first.name} loads an image that no registry has: skvaller load --name {LOADED}:{TAG}")
    await load(first, directory / "loaded")
    await knows_loaded(last)
    view.say(f"{last.name} pulls it")
    with view.pulling() as progress:
        objects = await pull(last.url, LOADED, TAG, progress)
    return Claim(f"{last.name} pulled the image that {first.name} loaded", all(each.right for each in objects))


def check(pulls: Sequence[Pulled]) -> list[Claim]:
    """Check the digests, the sources and the registry traffic of the four pulls."""
    first, second, third, fourth = pulls
    size = sum(fetched.size for fetched in first.objects)
    return [
        Claim("every object had the right digest", all(fetched.right for each in pulls for fetched in each.objects)),
        Claim(f"{first.node} got everything from the registry", _servers(first) == {"upstream"}),
        Claim(f"{second.node} got everything from {first.node}", _servers(second) == {f"peer {first.node}"}),
        Claim(
            f"{third.node} got everything from {first.node} and {second.node}, with the registry stopped",
            _servers(third) == {f"peer {first.node}", f"peer {second.node}"},
        ),
        Claim(f"{fourth.node} had everything before it pulled", _servers(fourth) == {"store"}),
        Claim(f"the registry sent each byte once: {size:,} bytes", sum(each.registry_bytes for each in pulls) == size),
    ]


def _servers(pulled: Pulled) -> set[str]:
    return {fetched.server for fetched in pulled.objects}
