"""Two booted machines with Docker, joined into a cluster."""

from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from tests.integration.install.machines import SKVALLER
from tests.lab.docker import Engine, docker_host, docker_hub
from tests.lab.pods import publish_pause
from tests.lab.registry import Login

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tests.lab import Lab, Registry
    from tests.lab.booted import Booted


@asynccontextmanager
async def two_hosts(lab: Lab, engine: Engine, **daemon_json) -> AsyncIterator[tuple[Registry, Booted, Booted]]:
    """Docker Hub, which wants tokens and has the runnable image app:v1, and two machines."""
    hub = await lab.add_registry("docker.io", Login("user", "password", public=True))
    await publish_pause(hub, lab.directory / "layout")
    await hub.push(lab.directory / "layout", "pause", "library/app:v1")
    async with AsyncExitStack() as stack:
        certificate = await stack.enter_async_context(docker_hub(lab, hub))
        nodes = await lab.add_machines(2)
        first, second = [
            await stack.enter_async_context(docker_host(n, engine, daemon_json, certificate)) for n in nodes
        ]
        yield hub, first, second


async def join(machine: Booted, first: Booted, flags: str = "") -> str:
    machine.path("/tmp/secret").write_bytes(first.path("/etc/skvaller/secret").read_bytes())
    return await machine.run(f"{SKVALLER} install --secret-file /tmp/secret --seeds {first.node.address}:29993 {flags}")
