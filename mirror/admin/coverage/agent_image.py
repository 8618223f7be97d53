"""Finds the image that this agent runs in, so that reports can leave it out.

A node pulls that image while it has no agent, so the mirror cannot deliver it, and restoring it would not help.

The agent needs no setting and no Kubernetes permission for this. containerd mounts a container's `/etc/resolv.conf`
from a directory that is named after the pod's sandbox, and the CRI lists the containers of that sandbox. Each agent
advertises the digest that it finds, because agents run different images during an upgrade.
"""

import asyncio
import re
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError
from mirror.core.threads import in_thread_or_here
from mirror.p2p.cluster.keys import agent_image_key
from mirror.prefetch.in_use import NAMESPACE, RETRY_S_MAX, RETRY_S_MIN, current_tags, uses
from mirror.stores.containerd.connection import connect

if TYPE_CHECKING:
    from gossip import Node
    from mirror.core.oci import Digest

CONTAINER: Final = "agent"
"""The name of the agent's container in the chart. Another container of the pod may run the image of a workload."""
MOUNTS: Final = Path("/proc/self/mountinfo")
_SANDBOX: Final = re.compile(rb"/sandboxes/([0-9a-f]{64})/(resolv\.conf|hostname) /etc/\2 ")


async def advertise_agent_image(node: Node, socket: Path) -> None:
    """Advertise the agent's image if the agent runs in a pod of the containerd at `socket`. Runs until cancelled."""
    pause_s = RETRY_S_MIN
    while True:
        with suppress(UnavailableError, ImportError, OSError):  # an import fails if no file descriptor is left
            node.add_all([agent_image_key(digest) for digest in await find_agent_image(socket, MOUNTS)])
            await asyncio.Event().wait()
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, RETRY_S_MAX)


async def find_agent_image(socket: Path, mounts: Path) -> set[Digest]:
    """Return the root digest of the agent's image, or none outside a pod. `mounts` is the process's mount table."""
    if not (sandbox := _SANDBOX.search(await in_thread_or_here(mounts.read_bytes))):
        return set()
    cri = await in_thread_or_here(import_module, "mirror.stores.containerd.cri")
    async with connect(socket) as containerd, cri.connect(socket) as runtime:
        own = [each for each in await runtime.containers() if (each.pod, each.name) == (sandbox[1].decode(), CONTAINER)]
        return {use.digest for use in uses(own, await containerd.images(NAMESPACE), await current_tags(runtime))}
