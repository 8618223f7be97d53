"""How long a pull waits for a registry before the agent considers the last known image."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

SILENT_BUDGET_S: Final = 0.2
"""How long a pull waits for a registry that has just timed out."""
SILENT_S: Final = 60.0
"""How long a timeout counts as recent. Longer saves rare pulls a wait in a long outage, and gives them an old image
after a short one."""
STEPS: Final = 50
"""A wait is measured in this many steps."""


async def wait_awake(
    tasks: Collection[asyncio.Task[Any]], seconds: float, until: Callable[[], bool] = lambda: False
) -> None:
    """Wait until all tasks are done or `until` is true, but at most for so many seconds in which the agent runs.

    An agent that is short of CPU cannot hear an answer, so a step that ends late counts as two steps at most.
    """
    loop, step_s = asyncio.get_running_loop(), seconds / STEPS
    while seconds > 0 and not until() and (pending := [task for task in tasks if not task.done()]):
        before = loop.time()
        done, _ = await asyncio.wait(pending, timeout=min(step_s, seconds), return_when=asyncio.FIRST_COMPLETED)
        if not done:
            seconds -= min(max(loop.time() - before, step_s), 2 * step_s)


class Recent:
    """A set of registries, each of which stays in it for so many `seconds`."""

    def __init__(self, seconds: float = SILENT_S) -> None:
        self._seconds = seconds
        self._ends: dict[str, float] = {}

    def __contains__(self, registry: str) -> bool:
        return self._ends.get(registry, float("-inf")) > asyncio.get_running_loop().time()

    def add(self, registry: str) -> None:
        """Add a registry, or renew it."""
        self._ends = {name: end for name, end in self._ends.items() if name in self}
        self._ends[registry] = asyncio.get_running_loop().time() + self._seconds

    def discard(self, registry: str) -> None:
        """Remove a registry."""
        self._ends.pop(registry, None)
