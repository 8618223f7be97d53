"""Runs `skvaller demo`, which shows Skvaller on one machine and needs only Python.

The demo starts a registry with a public and a private image, and a cluster of four agents, all on loopback. The agents
are real `skvaller serve` processes with the default access control. A client then pulls like a container runtime:

1. The public image on node-a, which downloads it from the registry, and on node-b, which downloads it from node-a.
2. The private image on node-a, with the right password. Then the registry stops.
3. The public image on node-c, which downloads it from node-a and node-b.
4. The private image on node-c, with the right password and then with a wrong one. Only the first pull succeeds.
5. The public image on node-d, which has prefetched it.
6. An image that no registry has on node-d, after node-a has loaded it.

The module `story` has this sequence and its checks, `scene` starts and stops the processes, `client` pulls, and `view`
prints.
"""

import asyncio
import signal
from typing import Final

import uvloop

from mirror.commands.demo.story import run_story

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def run_demo(*, once: bool) -> int:
    """Run the demo. The exit code is 0 if all checks in `story` pass, and 1 if the demo fails.

    A signal that interrupts the demo before its checks gives 128 plus the signal's number. Unless `once` is set, the
    agents of a successful demo keep running until Ctrl-C. The demo removes its processes and files at the end, also
    after a failure or a stop signal.
    """
    return uvloop.run(_until_stopped(once=once))


async def _until_stopped(*, once: bool) -> int:
    """Cancel the demo at the first signal. Further signals are ignored, because cleaning up takes only seconds."""
    loop = asyncio.get_running_loop()
    story = asyncio.create_task(run_story(once=once))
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
