"""Runs the demo's steps, which `mirror.commands.demo.run` lists, and checks that they had the expected results.

Each check is printed as soon as its step ends. The whole output fits on one screen.
"""

import asyncio
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from rich.console import Console

from mirror.commands.demo.client import PullError, TagRefusedError, pull
from mirror.commands.demo.scene import (
    LOADED,
    PASSWORD,
    PRIVATE,
    REPOSITORY,
    TAG,
    USER,
    DemoRegistry,
    SceneError,
    build_demo_image,
    build_private_image,
    known_everywhere,
    knows_loaded,
    load,
    notice_outage,
    prefetch,
    running_agents,
)
from mirror.commands.demo.view import View
from mirror.core.background_tasks import shielded
from mirror.upstream.challenge import basic_header

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.commands.demo.client import Fetched
    from mirror.commands.demo.scene import Agent
    from mirror.core.oci import Repository

NODES: Final = ("node-a", "node-b", "node-c", "node-d")
WRONG_PASSWORD: Final = "guess"  # noqa: S105 (no registry accepts it)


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
    view.say("Building a public and a private image")
    layout = directory / "registry"
    build_private_image(layout)
    building = asyncio.create_task(asyncio.to_thread(build_demo_image, layout))
    try:
        await shielded(building)
    except asyncio.CancelledError:
        # Wait for the build. Otherwise its thread would write to the directory while that is being removed.
        await asyncio.wait([building])
        raise
    async with DemoRegistry(layout) as registry:
        view.say(f"Starting a registry and {len(NODES)} agents on this machine")
        async with running_agents(NODES, directory, registry.url, push=True, say=view.say) as agents:
            shown = agents[2]  # it pulls from two peers, so its page shows savings
            if not once:
                view.page(shown)
            story = Story(agents, registry, view)
            await story.run(directory)
            if story.has_failed:
                return 1
            if not once:
                view.invite(shown)
                with suppress(asyncio.CancelledError):  # Ctrl-C is the normal way to end
                    await asyncio.Event().wait()
            return 0


@dataclass(slots=True)
class Story:
    """The pulls through four running agents. `has_failed` is True once a check has failed."""

    agents: Sequence[Agent]
    registry: DemoRegistry
    view: View
    has_failed: bool = False
    _pairs: int = 0
    """The least number of entries that every agent's index should have."""

    async def run(self, directory: Path) -> None:
        """Run all steps, with `directory` for files. Raises `PullError` or `SceneError` if a step cannot finish."""
        await self._spread(len(self.agents))  # each agent advertises that it accepts pushed images
        await self._with_registry()
        await self._stop_registry()
        await self._in_outage()
        await self._prefetch_and_load(directory)

    async def _with_registry(self) -> None:
        first, second, _, _ = self.agents
        self.view.say("\nThe registry is up.")
        public = await self._pull(first, REPOSITORY)
        self._check_pull(f"{first.name} got the public image from the registry", public, "upstream")
        await self._spread(len(public) + 1)  # the node advertises each object, and the tag that it has resolved

        public = await self._pull(second, REPOSITORY)
        self._check_pull(f"{second.name} got it from {first.name}", public, f"peer {first.name}")
        await self._spread(len(public) + 1)
        size = sum(each.size for each in public)
        self._check(f"the registry sent each byte once: {size:,} bytes", held=self.registry.bytes == size)

        private = await self._pull(first, PRIVATE, PASSWORD)
        self._check_pull(f"{first.name} got the private image with the right password", private, "upstream")
        await self._spread(len(private) + 1)

    async def _stop_registry(self) -> None:
        await self.registry.stop()
        self.view.say("\nThe registry is down. The agents retry for 10 s, in case the failure is brief.")
        await notice_outage(self.agents)
        await self._spread(len(self.agents))  # each agent reports the outage

    async def _in_outage(self) -> None:
        first, second, third, _ = self.agents
        public = await self._pull(third, REPOSITORY)
        text = f"{third.name} got the public image from {first.name} and {second.name}"
        self._check_pull(text, public, f"peer {first.name}", f"peer {second.name}")
        await self._spread(len(public))

        private = await self._pull(third, PRIVATE, PASSWORD)
        text = f"{third.name} got the private image from {first.name} with the right password"
        self._check_pull(text, private, f"peer {first.name}")

        # The node now has the image, so only the password can make the difference.
        is_refused = False
        try:
            await self._pull(third, PRIVATE, WRONG_PASSWORD)
        except TagRefusedError:
            is_refused = True
        self._check(f"{third.name} did not get the private image with a wrong password", held=is_refused)

    async def _prefetch_and_load(self, directory: Path) -> None:
        first, _, _, last = self.agents
        await prefetch(first, last)
        public = await self._pull(last, REPOSITORY)
        self._check_pull(f"{last.name} had the public image before it pulled (skvaller prefetch)", public, "store")

        await load(first, directory / "loaded")
        await knows_loaded(last)
        loaded = await self._pull(last, LOADED)
        text = f"{last.name} got an image that no registry has (skvaller load on {first.name})"
        self._check(text, held=all(each.right for each in loaded))

    async def _pull(self, agent: Agent, repository: Repository, password: str | None = None) -> list[Fetched]:
        credentials = basic_header(USER, password) if password else None
        try:
            with self.view.pulling() as progress:
                return await pull(agent.url, repository, TAG, progress, credentials)
        except PullError:
            for each in self.agents:
                each.check_alive()
            raise

    async def _spread(self, new_pairs: int) -> None:
        """Wait until gossip has added that many entries to every agent's index."""
        self._pairs += new_pairs
        await known_everywhere(self.agents, self._pairs)

    def _check_pull(self, text: str, objects: Sequence[Fetched], *servers: str) -> None:
        """Check that every object has the right digest, and that exactly these `servers` sent them."""
        held = all(each.right for each in objects) and {each.server for each in objects} == set(servers)
        self._check(text, held=held)
        if not held:
            self.view.objects(objects)

    def _check(self, text: str, *, held: bool) -> None:
        self.view.claim(text, held=held)
        if not held:
            self.has_failed = True
