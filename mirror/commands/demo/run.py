"""Runs `skvaller demo`, which shows Skvaller on one machine and needs only Python.

The demo starts a registry with a newly built image, and a cluster of four agents, all on loopback. A client pulls like
a container runtime: on node-a (from the registry), on node-b (from node-a), and on node-c after the registry has
stopped (from both). node-d prefetches the image before the client pulls there. The agents are real `skvaller serve`
processes.

`story` has the sequence of events and the checks, `scene` starts and stops the processes, `client` pulls, and `view`
prints.
"""

from __future__ import annotations

import asyncio
import signal
from typing import Final

import uvloop

from mirror.commands.demo.story import tell

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def run_demo(*, once: bool) -> int:
    """Run the demo. The exit code is 0 if every object had the right digest and came from the expected source.

    Without `once`, a successful demo stays up until Ctrl-C. Its processes and files are removed however it ends.
    """
    return uvloop.run(_until_stopped(once=once))


async def _until_stopped(*, once: bool) -> int:
    """Cancel the demo at the first signal. Further signals are ignored, because cleaning up takes only seconds."""
    loop = asyncio.get_running_loop()
    story = asyncio.create_task(tell(once=once))
    received: list[int] = []

    def stop(number: int) -> None:
        if not received:
            received.append(number)
            story.cancel()

    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, stop, number)
    try:
        return await story
    except asyncio.CancelledError:
        if not received:
            raise
        return 128 + received[0]
