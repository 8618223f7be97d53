"""Dying is safe, hanging is not: a thread that watches the event loop.

A runtime whose mirror is gone falls back to the registry at once; one whose mirror accepts and never answers waits
for minutes. So when the loop has been silent for `CLOSE_AFTER_S` the listening sockets are shut, and connections are
refused; after `EXIT_AFTER_S` the process ends. A loop that turns again in between ends it too, in good order: shut
listeners cannot be opened again, and the supervisor restarts the agent.

The loop beats by itself, and the thread looks once a second whether it did, since to wake each other costs several
times as much; when the last beat was a while ago it looks more often. Silence is counted in the thread's own turns, of
which none counts for more than twice its time: a process that was stopped as a whole (SIGSTOP, a suspended machine) did
not hang. Where an agent gets little CPU, the loop may wait for seconds while threads have their turns; there it has
more `patience`.
"""

from __future__ import annotations

import contextlib
import faulthandler
import logging
import os
import socket
import sys
import threading
import time
from typing import TYPE_CHECKING, Final

from mirror.core.ticks import to_tick

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

log = logging.getLogger("mirror.watchdog")

BEAT_S: Final = 0.5
"""The loop beats this often."""
CALM_S: Final = 1.0
"""So often the thread looks."""
TURN_S: Final = 0.25
"""And so often while no beat comes."""
CLOSE_AFTER_S: Final = 3.0
EXIT_AFTER_S: Final = 10.0
EXIT_CODE: Final = 70
"""EX_SOFTWARE of sysexits.h."""


class Watchdog:
    """Watches `loop` from `start` until `stop`.

    Both are called on the loop: `on_beat` every `BEAT_S`, with how late that was (seconds), and `on_stall` once the
    loop turns again. The loop may be silent for `patience` times as long as usual.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        listeners: Sequence[socket.socket],
        on_stall: Callable[[], None],
        on_beat: Callable[[float], None] = lambda _: None,
        patience: float = 1.0,
    ) -> None:
        self._loop = loop
        self._listeners = listeners
        self._on_stall = on_stall
        self._on_beat = on_beat
        self._close_after_s = CLOSE_AFTER_S * patience
        self._exit_after_s = EXIT_AFTER_S * patience
        self._beats = 0
        self._due = 0.0
        self._next: asyncio.TimerHandle | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)

    def start(self) -> None:
        """Begin to watch."""
        self._wait()
        self._thread.start()

    def stop(self) -> None:
        """End the thread."""
        if self._next is not None:
            self._next.cancel()
        self._stopped.set()
        self._thread.join()

    def _wait(self) -> None:
        wait_s = to_tick(BEAT_S)
        self._due = time.monotonic() + wait_s
        self._next = self._loop.call_later(wait_s, self._beat)

    def _beat(self) -> None:
        late_s = time.monotonic() - self._due
        self._beats += 1
        self._wait()
        self._on_beat(max(0.0, late_s))

    def _watch(self) -> None:
        seen, silent_s, closed, turn_s = 0, 0.0, False, CALM_S
        before = time.monotonic()
        while not self._stopped.wait(turn_s):
            now = time.monotonic()
            if self._beats == seen:
                silent_s += max(0.0, min(now - max(before, self._due), 2 * turn_s))
            else:
                seen, silent_s = self._beats, max(0.0, min(now - self._due, turn_s))
            before, turn_s = now, TURN_S if silent_s > 2 * BEAT_S else CALM_S
            if silent_s >= self._close_after_s and not closed:
                closed = True
                self._close()
            if silent_s >= self._exit_after_s:
                _say(f"the event loop was silent for {self._exit_after_s:.0f} s: the process ends")
                os._exit(EXIT_CODE)

    def _close(self) -> None:
        _say(f"the event loop has been silent for {self._close_after_s:.0f} s: no more connections are accepted")
        for listener in self._listeners:
            with contextlib.suppress(OSError):  # closed already
                _close_beneath(listener)
        self._loop.call_soon_threadsafe(self._on_stall)
        with contextlib.suppress(OSError, RuntimeError, ValueError):  # stderr is closed
            faulthandler.dump_traceback(sys.stderr)


def _close_beneath(listener: socket.socket) -> None:
    """Close the kernel's socket and leave its descriptor to the loop, with one behind it that listens on nothing.

    Were the socket only shut down, epoll would tell of that, and libuv would abort the process: it expects nothing but
    connections there.
    """
    with socket.socket(listener.family, listener.type) as deaf:
        os.dup2(deaf.fileno(), listener.fileno(), inheritable=False)


def _say(message: str) -> None:
    # Not through logging: its locks may be what the loop hangs on. A full disk behind stderr must not end this thread.
    with contextlib.suppress(OSError):
        os.write(2, f"skvaller watchdog: {message}\n".encode())
