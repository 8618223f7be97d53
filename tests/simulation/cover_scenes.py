"""Runs a test in a simulated cluster that keeps spare copies."""

from tests.simulation.cover_world import MINUTE, world
from tests.support.simulated_time import run

REPAIR_S = 10 * MINUTE


def simulated(nodes):
    """Turn a coroutine function into a test. It gets a cluster of this many nodes, and a private image."""

    def decorate(scene):
        async def play(directory):
            async with world(directory, prefetch_copies_nodes=("lasting-*",)) as cluster:
                for _ in range(nodes):
                    cluster.add()
                await scene(cluster, cluster.publish("job:1", is_private=True))

        return lambda tmp_path: run(play(tmp_path))

    return decorate
