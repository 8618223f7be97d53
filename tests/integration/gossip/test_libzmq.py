"""Reproduces a bug in libzmq that gossip works around. The test fails once the bug is fixed."""

import asyncio
import signal
import sys

import pytest
import zmq

TRY_S = 90
"""How long the reproducer runs. On a fast machine it aborts after 1 to 15 s."""
TRIES = 2
EXIT_S = 15

# A subscriber with a finite receive limit reads more slowly than the heartbeat timeout, while the publisher floods it.
# See libzmq issues 3937, 4229 and 4767.
SCRIPT = f"""
import os, threading, time, zmq
context = zmq.Context()
publisher, subscriber = context.socket(zmq.PUB), context.socket(zmq.SUB)
publisher.sndhwm, subscriber.rcvhwm = 10, 1
port = publisher.bind_to_random_port("tcp://127.0.0.1")
subscriber.setsockopt(zmq.HEARTBEAT_IVL, 200)
subscriber.setsockopt(zmq.HEARTBEAT_TIMEOUT, 600)
subscriber.subscribe(b"")
subscriber.connect(f"tcp://127.0.0.1:{{port}}")
time.sleep(0.3)

def flood():
    while True:
        publisher.send(bytes(20_000))

threading.Thread(target=flood, daemon=True).start()
end = time.monotonic() + {TRY_S}
received = 0
while time.monotonic() < end:
    if subscriber.poll(100):
        subscriber.recv()
        received += 1
    time.sleep(0.25 if received % 7 else 0.9)
os._exit(0)
"""


@pytest.mark.release  # it waits for a race in libzmq, which no change to this project affects
@pytest.mark.skipif(zmq.zmq_version_info() < (4, 3, 5), reason="the defect is known in 4.3.5")
async def test_libzmq_still_aborts_on_heartbeats_to_a_slow_reader() -> None:
    """ZMTP heartbeats must stay off while this test passes (`gossip.network.transport`)."""
    processes = [
        await asyncio.create_subprocess_exec(sys.executable, "-c", SCRIPT, stderr=asyncio.subprocess.DEVNULL)
        for _ in range(TRIES)
    ]
    try:
        async with asyncio.timeout(TRY_S + EXIT_S):
            while not aborted(processes) and any(process.returncode is None for process in processes):
                await asyncio.sleep(0.1)
    finally:
        for process in processes:
            if process.returncode is None:
                process.kill()
            await process.wait()
    assert aborted(processes), f"libzmq {zmq.zmq_version()} survived: see whether heartbeats are sound now"


def aborted(processes: list[asyncio.subprocess.Process]) -> bool:
    return any(process.returncode == -signal.SIGABRT for process in processes)
