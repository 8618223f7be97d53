"""An agent that gets SIGTERM leaves the cluster, finishes its uploads, and receives no new requests."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tests.integration.agents import start_agents
from tests.lab.process import CommandError
from tests.waiting import until

if TYPE_CHECKING:
    from tests.lab import Lab

MEGABYTE: Final = 1_000_000
LINK_MBIT: Final = 40
LAYER_BYTES: Final = 60 * MEGABYTE
GRACE_S: Final = 20.0
LEFT_S_MAX: Final = 5.0


async def test_running_upload_completes_within_the_grace_period_after_sigterm(lab: Lab) -> None:
    registry = await lab.add_registry()
    uploader, downloader = await lab.add_nodes(2)
    agents = await start_agents([uploader, downloader], registry)
    image = await registry.publish("lib/app:v1", [LAYER_BYTES])
    await uploader.pull(image.name)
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
    await asyncio.sleep(2)
    assert not pulling.done()
    process = agents[0].process
    os.kill(process.pid, signal.SIGTERM)
    stopped_at = time.monotonic()

    async def left() -> bool:
        return await agents[1].metric("skvaller_gossip_members_normal") == 0

    await until(left, LEFT_S_MAX)
    # The agent accepts no new pulls, which its probes show. It reports the running upload until it exits.
    await asyncio.sleep(1)
    with suppress(CommandError):  # the client port may be closed already
        assert await agents[0].probe("readyz") == "stopping\n503"
    assert await agents[0].metric("skvaller_uploads") == 1
    assert not pulling.done()

    await pulling
    assert image.objects() <= downloader.content()

    async def ended() -> bool:
        return not process.running

    await until(ended, GRACE_S)
    assert time.monotonic() - stopped_at < GRACE_S
