"""Nodes in separate processes converge after joins, kills, freezes and a restart of all.

The simulations check how soon they do, and `tests.benchmark.gossip_processes` measures it.
"""

import asyncio
import signal
from typing import TYPE_CHECKING

from tests.integration.gossip.processes import Processes

if TYPE_CHECKING:
    from pathlib import Path

NODES = 8
KEYS = 50


async def test_eight_processes_converge_after_kills_freezes_and_a_restart_of_all(tmp_path: Path) -> None:
    async with Processes.of(NODES, KEYS, tmp_path) as cluster:
        everybody = cluster.members
        await cluster.start(everybody)
        await cluster.converged(everybody)

        for number, member in enumerate(everybody):
            member.add(f"fresh{number}")
        await cluster.converged(everybody)
        assert (await everybody[0].state())["pairs"] == NODES * (KEYS + 1)

        # One is killed and one is frozen at the same time. The others continue.
        killed, frozen, *rest = everybody
        await killed.stop(signal.SIGKILL)
        frozen.freeze()
        await cluster.converged(rest)
        frozen.thaw()
        await killed.start()
        await cluster.converged(everybody)

        # All are killed at once, so none announces that it leaves.
        await cluster.stop(everybody, signal.SIGKILL)
        await cluster.start(everybody)
        await cluster.converged(everybody)
        assert (await everybody[0].state())["pairs"] == NODES * KEYS, "what was added while it ran is lost with it"

        leaving, *rest = everybody
        await asyncio.gather(leaving.stop(signal.SIGTERM), cluster.converged(rest))
