"""An agent that gets SIGTERM leaves the cluster, finishes its uploads, and receives no new requests."""

import asyncio
import os
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tests.integration.agents import start_agents
from tests.lab.downloads import received
from tests.lab.process import CommandError
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab

MEGABYTE: Final = 1_000_000
LINK_MBIT: Final = 40
LAYER_BYTES: Final = 60 * MEGABYTE


async def test_running_upload_completes_within_the_grace_period_after_sigterm(lab: Lab) -> None:
    registry = await lab.add_registry()
    uploader, downloader = await lab.add_nodes(2)
    agents = await start_agents([uploader, downloader], registry)
    image = await registry.publish("lib/app:v1", [LAYER_BYTES])
    await agents[0].pull(image)
    await registry.stop()  # a broken transfer now has no fallback
    await uploader.run(
        "tc",
        "qdisc",
        "add",
        "dev",
        "eth0",
        "root",
        "tbf",
        "rate",
        f"{LINK_MBIT}mbit",
        "burst",
        "256kb",
        "latency",
        "50ms",
    )

    pulling = asyncio.create_task(downloader.pull(image.name))
    await until(lambda: pulling.done() or received(downloader, image) > 0.1)
    assert not pulling.done()
    process = agents[0].process
    os.kill(process.pid, signal.SIGTERM)

    async def left() -> bool:
        return await agents[1].metric("skvaller_gossip_members_normal") == 0

    await until(left)
    # The agent accepts no new pulls, which its probes show. It reports the running upload until it exits.
    await asyncio.sleep(1)
    with suppress(CommandError):  # the client port may be closed already
        assert await agents[0].probe("readyz") == "stopping\n503"
    assert await agents[0].metric("skvaller_uploads") == 1
    assert not pulling.done()

    await pulling
    assert image.objects() <= downloader.content()
    await until(lambda: not process.running)
    assert "timeout graceful shutdown exceeded" not in process.log()
