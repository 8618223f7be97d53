"""A node without the mirror pulls up to `--size` small images at once, with containerd's transfer service and without.

The registry works. This shows how much of a slow mass pull is containerd's own doing.
"""

import time

from tests.benchmark.figures import figure
from tests.benchmark.tenfold.images import publish
from tests.benchmark.tenfold.pulls import errors, pull_all
from tests.integration.ordinary import NO_MIRROR, OrdinaryCluster
from tests.lab.control_group import cpu_s

NODES = 0
SIZE = 40


async def play(cluster: OrdinaryCluster, size: int) -> list[str]:
    names = [publish(cluster.registry, f"app-{number}", [100_000, 20_000]).name for number in range(size)]
    faults = []
    for count, is_local in ((size // 4, False), (size // 2, False), (size, False), (size, True)):
        [node] = await cluster.add_nodes(side=NO_MIRROR, use_local_image_pull=is_local)
        what = f"{count} pulls {'without' if is_local else 'with'} the transfer service"
        began = time.monotonic()
        before_s = cpu_s(node.containerd.pid)
        pulls = await pull_all(node, names[:count])
        figure(f"{what}: the first ends after", min(each.ended_at for each in pulls) - began, "s")
        figure(f"{what}: the last", time.monotonic() - began, "s")
        figure(f"{what}: CPU of containerd", cpu_s(node.containerd.pid) - before_s, "s")
        faults += errors(pulls)
    return faults
