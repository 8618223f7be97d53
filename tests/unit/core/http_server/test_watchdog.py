"""Real processes that hang on purpose: the watchdog closes their listeners, then ends them."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from mirror.core.http_server.watchdog import CLOSE_AFTER_S, EXIT_AFTER_S, EXIT_CODE
from tests.support.ports import free_port
from tests.support.serving import HOST
from tests.waiting import PATIENCE_S, until

ROOT = Path(__file__).parents[4]
PROGRAM = """
    import asyncio, socket, sys, time, uvloop
    from mirror.core.http_server.watchdog import Watchdog

    async def main(port, hang_s, patience):
        listener = socket.create_server(("127.0.0.1", port))
        server = await asyncio.get_running_loop().create_server(asyncio.Protocol, sock=listener)
        stalled = asyncio.Event()
        watchdog = Watchdog(asyncio.get_running_loop(), [listener], stalled.set, lambda _lag_s: None, patience=patience)
        watchdog.start()
        print("ready", flush=True)
        await asyncio.sleep(0.5)
        while hang_s < 0:
            print("nothing reads this", file=sys.stderr)
        time.sleep(hang_s)
        await asyncio.wait_for(stalled.wait(), 60)
        watchdog.stop()
        server.close()
        sys.exit(33)

    uvloop.run(main(int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3])))
"""


@contextmanager
def process(hang_s: float, patience: float = 1.0) -> Iterator[tuple[subprocess.Popen[str], int]]:
    port = free_port()
    program = textwrap.dedent(PROGRAM)
    command = [sys.executable, "-c", program, str(port), str(hang_s), str(patience)]
    child = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        assert child.stdout is not None
        assert child.stdout.readline() == "ready\n", child.stderr.read()
        yield child, port
    finally:
        child.kill()
        child.communicate()


def accepts(port: int) -> bool:
    try:
        socket.create_connection((HOST, port), timeout=PATIENCE_S).close()
    except ConnectionError:  # refused, or reset by a listener that closes at that moment
        return False
    return True


def a_hung_loop_refuses_connections_then_dies() -> None:
    with process(hang_s=60) as (child, port):
        assert accepts(port)
        while accepts(port):
            time.sleep(0.1)
        assert child.poll() is None
        assert child.wait(PATIENCE_S) == EXIT_CODE
        assert child.stderr is not None
        said = child.stderr.read()
        assert f"silent for {CLOSE_AFTER_S:.0f} s: no more connections" in said
        assert f"silent for {EXIT_AFTER_S:.0f} s: the process ends" in said
        assert "time.sleep" in said or "main" in said, "the traceback shows where it hangs"


def a_loop_that_hangs_in_a_full_log_refuses_connections_then_dies() -> None:
    with process(hang_s=-1) as (child, port):
        asyncio.run(until(lambda: asyncio.sleep(0.2, not accepts(port))))
        assert child.poll() is None
        assert child.wait(PATIENCE_S) == EXIT_CODE


def a_loop_that_recovers_after_its_listeners_closed_shuts_down_cleanly() -> None:
    with process(hang_s=CLOSE_AFTER_S + 4) as (child, port):
        while accepts(port):
            time.sleep(0.1)
        assert child.poll() is None
        assert child.wait(PATIENCE_S) == 33


def a_short_pause_closes_nothing(hang_s: float = 1, patience: float = 1) -> None:
    with process(hang_s, patience) as (child, port):
        time.sleep(hang_s + 2)
        assert accepts(port)
        assert child.poll() is None


def a_loop_with_little_cpu_may_pause_for_longer() -> None:
    a_short_pause_closes_nothing(CLOSE_AFTER_S + 1, patience=3)


def a_process_that_was_stopped_as_a_whole_did_not_hang() -> None:
    with process(hang_s=0) as (child, port):
        time.sleep(0.7)
        os.kill(child.pid, signal.SIGSTOP)
        time.sleep(CLOSE_AFTER_S + 1)
        os.kill(child.pid, signal.SIGCONT)
        time.sleep(0.5)
        assert accepts(port)
        with pytest.raises(subprocess.TimeoutExpired):
            child.wait(0.1)


CLAIMS = (
    a_loop_that_hangs_in_a_full_log_refuses_connections_then_dies,
    a_hung_loop_refuses_connections_then_dies,
    a_loop_that_recovers_after_its_listeners_closed_shuts_down_cleanly,
    a_short_pause_closes_nothing,
    a_loop_with_little_cpu_may_pause_for_longer,
    a_process_that_was_stopped_as_a_whole_did_not_hang,
)


@pytest.fixture(scope="module")
def outcomes():
    """The processes mostly sleep, so they all run at the same time."""
    with ThreadPoolExecutor(len(CLAIMS)) as threads:
        yield {claim: threads.submit(claim) for claim in CLAIMS}


@pytest.mark.slow
@pytest.mark.parametrize("claim", CLAIMS)
def test_that(claim, outcomes) -> None:
    outcomes[claim].result()
