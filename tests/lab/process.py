"""Starts, stops, kills and pauses programs during a test, and keeps their output for the report."""

import asyncio
import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

START_TIMEOUT_S = 20.0
STOP_TIMEOUT_S = 10.0
COMMAND_TIMEOUT_S = 120.0


class CommandError(Exception):
    """A command failed or timed out. If it failed, the message includes its output."""


class Process:
    """A long-running program. It is killed when the test run ends, even if the run crashes.

    `namespace` is the network namespace to run it in. None means the host's.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str | Path],
        log: Path,
        *,
        namespace: str | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.name = name
        self._command = [*within(namespace), *(str(argument) for argument in command)]
        self._log = log
        self._environment = {} if environment is None else environment
        self._process: asyncio.subprocess.Process | None = None

    @property
    def running(self) -> bool:
        """Whether the process was started and has not exited. A paused process counts as running."""
        return self._process is not None and self._process.returncode is None

    @property
    def pid(self) -> int:
        """The process id, which is valid only while the process runs."""
        assert self._process is not None
        return self._process.pid

    async def start(self) -> None:
        """Start or restart the process. Its output is appended to its log."""
        assert not self.running, f"{self.name} is already running"
        with self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *("setpriv", "--pdeathsig", "KILL", "--", *self._command),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, **self._environment},
            )

    async def listening(self, host: str, port: int) -> None:
        """Wait until the process accepts connections at this address. Raises `TimeoutError`."""
        async with asyncio.timeout(START_TIMEOUT_S):
            while True:
                try:
                    _, writer = await asyncio.open_connection(host, port)
                except OSError:
                    assert self.running, f"{self.name} ended: {self.log()}"
                    await asyncio.sleep(0.02)
                else:
                    writer.close()
                    await writer.wait_closed()
                    return

    async def stop(self) -> None:
        """Send SIGTERM, and SIGKILL if the process does not exit in time."""
        await self._end(signal.SIGTERM)

    async def kill(self) -> None:
        """Send SIGKILL, to imitate a crash."""
        await self._end(signal.SIGKILL)

    async def restart(self) -> None:
        """Stop the process and start it again."""
        await self.stop()
        await self.start()

    def pause(self) -> None:
        """Freeze the process with SIGSTOP. Its sockets stay open, but it does not respond."""
        self._signal(signal.SIGSTOP)
        # All threads keep running until one is scheduled and handles the signal. That one stops the others, then
        # itself.
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while (states := self._thread_states()) and states.isdisjoint("TZ"):
            assert time.monotonic() < deadline, f"{self.name} does not stop: {states}"
            time.sleep(0.001)

    def resume(self) -> None:
        """Resume the process after `pause`."""
        self._signal(signal.SIGCONT)

    def log(self) -> str:
        """Return the output of all runs of the process."""
        return self._log.read_text(errors="replace") if self._log.exists() else ""

    def _thread_states(self) -> set[str]:
        states = set()
        with suppress(FileNotFoundError, ProcessLookupError):  # the process has ended
            for task in Path(f"/proc/{self.pid}/task").iterdir():
                with suppress(FileNotFoundError, ProcessLookupError):
                    states.add((task / "stat").read_text().rpartition(")")[2].split()[0])
        return states

    def _signal(self, number: signal.Signals) -> None:
        assert self._process is not None, f"{self.name} was never started"
        if self._process.returncode is None:
            # Not `send_signal`: it may reap the process behind asyncio's back.
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    async def _end(self, number: signal.Signals) -> None:
        if self._process is None:
            return
        self._signal(signal.SIGCONT)
        self._signal(number)
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._process.wait()
        except TimeoutError:
            self._process.kill()
            await self._process.wait()


def within(namespace: str | None) -> list[str]:
    """Return the command prefix that runs a command in a network namespace.

    `ip netns exec` would hide the cgroups, which runc needs to start.
    """
    return [] if namespace is None else ["nsenter", f"--net=/run/netns/{namespace}", "--"]


async def run(
    *command: str | Path,
    namespace: str | None = None,
    environment: Mapping[str, str] | None = None,
    timeout_s: float = COMMAND_TIMEOUT_S,
) -> str:
    """Run a command and return its stdout. Raises `CommandError`."""
    words = [*within(namespace), *(str(argument) for argument in command)]
    process = await asyncio.create_subprocess_exec(
        *words,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=os.environ | dict(environment or {}),
    )
    try:
        async with asyncio.timeout(timeout_s):
            output, errors = await process.communicate()
    except TimeoutError:
        raise CommandError(f"{' '.join(words)}: timed out after {timeout_s:g} s") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        text = (output + errors).decode(errors="replace")
        raise CommandError(f"{' '.join(words)}: exit status {process.returncode}\n{text}")
    return output.decode(errors="replace")
