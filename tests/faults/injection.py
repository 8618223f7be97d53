"""Makes one system call of the agent fail, in the way that the kernel or Python would fail it.

A *call site* is a line in `mirror/` that calls the kernel or a thread pool, directly or through a library. `Injection`
wraps those calls. It records which sites are reached, and fails the n-th call at one of them.
"""

import concurrent.futures
import errno
import fcntl
import io
import os
import socket
import sys
import threading
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import NamedTuple

import mirror
from mirror.core.content import chunks

PRODUCT = str(Path(mirror.__file__).parent) + os.sep
TESTS = str(Path(__file__).parent.parent) + os.sep
SHORT = "a short count"
MEMORY = "MemoryError"
THREAD = "can't start new thread"


class Site(NamedTuple):
    """A call, and the line of the agent that makes it. The line is 0 for a call in a pool thread with no agent
    frame.
    """

    call: str
    file: str
    line: int

    def __str__(self) -> str:
        return f"{self.call} at {self.file}:{self.line}"


@dataclass
class Fault:
    """Fails the `nth` call at a site (counting from 1) with an errno, or with `SHORT`, `MEMORY` or `THREAD`."""

    site: Site
    error: int | str
    nth: int = 1
    happened: bool = False

    def __str__(self) -> str:
        error = errno.errorcode[self.error] if isinstance(self.error, int) else self.error
        return f"{error}, call {self.nth} of {self.site}"


def fail(error):
    """Raise the exception that Python raises for this error."""
    if error == MEMORY:
        raise MemoryError
    if error == THREAD:
        raise RuntimeError(THREAD)
    raise OSError(error, os.strerror(error))


NO_DESCRIPTOR = (errno.EMFILE, errno.ENFILE)
NO_DISK = (errno.ENOSPC, errno.EIO)
ERRORS = {
    "open": (*NO_DESCRIPTOR, errno.ENOMEM, errno.EIO),
    "io.open": (errno.EMFILE, errno.ENOSPC, errno.EIO),
    "dup": (errno.EMFILE,),
    "pipe2": NO_DESCRIPTOR,
    "socket": (*NO_DESCRIPTOR, errno.ENOBUFS),
    "connect": (errno.ECONNREFUSED, errno.EADDRNOTAVAIL),
    "recv": (errno.ECONNRESET, errno.ENOMEM, MEMORY, SHORT),
    "recv_into": (errno.ECONNRESET, errno.ENOMEM, SHORT),
    "send": (errno.ENOBUFS, errno.EAGAIN, SHORT),
    "pread": (errno.EIO, MEMORY, SHORT),
    "preadv": (errno.EAGAIN,),
    "pwrite": (*NO_DISK, SHORT),
    "sendfile": (errno.EIO, errno.ENOMEM, errno.EAGAIN, SHORT),
    "splice": (errno.EIO, errno.ENOMEM, errno.EAGAIN, SHORT),
    "fstat": (errno.EIO,),
    "stat": (errno.EIO, errno.ENOMEM),
    "fcntl": (errno.EPERM,),
    "posix_fadvise": (errno.EIO,),
    "replace": (errno.ENOSPC, errno.EIO),
    "fsync": (errno.EIO, errno.ENOSPC),
    "submit": (THREAD, MEMORY),
}
"""The errors to inject into each call."""
COUNT_AT = {"pread": 1, "sendfile": 3, "splice": 2, "recv": 0, "recv_into": 1}
"""The position of each call's byte count argument. Calls that take the bytes to write get half of them instead."""


class Injection:
    """A context manager that counts the agent's calls in `reached`. `arm` makes one of them fail."""

    def __init__(self):
        self.reached: Counter[Site] = Counter()
        self._fault = None
        self._left = 0
        self._lock = threading.Lock()
        self._undo = []

    def arm(self, fault):
        """Inject this fault once, counting calls from now."""
        with self._lock:
            self._fault, self._left = fault, fault.nth

    def disarm(self):
        """Cancel the pending fault."""
        with self._lock:
            self._fault = None

    def __enter__(self):
        for name in ("open", "dup", "pipe2", "pread", "pwrite", "sendfile", "splice", "fstat", "stat"):
            self._wrap(os, name, name)
        for name in ("posix_fadvise", "replace", "fsync"):
            self._wrap(os, name, name)
        self._wrap(chunks, "_preadv2", "preadv")
        self._wrap(io, "open", "io.open")
        self._wrap(fcntl, "fcntl", "fcntl")
        for name in ("recv", "recv_into", "send", "connect"):
            self._wrap(socket.socket, name, name)
        self._wrap(socket.socket, "__init__", "socket", fails_if=creates_a_socket)
        self._wrap(concurrent.futures.ThreadPoolExecutor, "submit", "submit")
        return self

    def __exit__(self, *exc_info):
        while self._undo:
            self._undo.pop()()

    def _wrap(self, owner, name, call, fails_if=lambda *_, **__: True):
        real = getattr(owner, name)

        def wrapper(*arguments, **named):
            error = self._record_call(call) if fails_if(*arguments, **named) else None
            if error is None:
                result = real(*arguments, **named)
                if call == "dup":
                    with suppress(OSError):  # a connection has no position
                        # a duplicate shares the file offset, so any user of it may move that
                        os.lseek(result, 0, os.SEEK_SET)
                return result
            return self._failed(call, error, real, arguments, named)

        if name in vars(owner):
            self._undo.append(lambda: setattr(owner, name, real))
        else:
            self._undo.append(lambda: delattr(owner, name))
        setattr(owner, name, wrapper)

    def _failed(self, call, error, real, arguments, named):
        if error == THREAD:  # as in Python, the work is already queued, and another thread will run it
            real(*arguments, **named)
        if error == SHORT:
            return real(*shortened(call, arguments), **named)
        return -1 if call == "preadv" else fail(error)  # that one is called in the C library

    def _record_call(self, call):
        site = find_site(call)
        if site is None:
            return None
        with self._lock:
            self.reached[site] += 1
            if self._fault is None or self._fault.site != site:
                return None
            self._left -= 1
            if self._left:
                return None
            fault, self._fault = self._fault, None
            fault.happened = True
            return fault.error


def creates_a_socket(_socket, _family=-1, _kind=-1, _protocol=-1, fileno=None):
    """Return whether the socket object creates a new socket, rather than wrapping an existing descriptor."""
    return fileno is None


def shortened(call, arguments):
    """Return the call's arguments, changed so that it moves half as many bytes."""
    arguments = list(arguments)
    if call in {"recv", "recv_into", "send"}:
        connection, *arguments = arguments
        return [connection, *shortened(f"socket.{call}", arguments)]
    if call == "socket.recv":
        return [max(1, arguments[0] // 2), *arguments[1:]]
    if call == "socket.recv_into":
        view = memoryview(arguments[0])
        return [view[: max(1, len(view) // 2)], *arguments[1:]]
    if call == "socket.send":
        return [arguments[0][: max(1, len(arguments[0]) // 2)], *arguments[1:]]
    if call == "pwrite":
        return [arguments[0], arguments[1][: max(1, len(arguments[1]) // 2)], *arguments[2:]]
    position = COUNT_AT[call]
    return [*arguments[:position], max(1, arguments[position] // 2), *arguments[position + 1 :]]


def find_site(call):
    """Return the agent's call site for the current call, or None if the call comes from other code."""
    frame: FrameType | None = sys._getframe(3)
    while frame is not None:
        file = frame.f_code.co_filename
        if file.startswith(PRODUCT):
            return Site(call, file.removeprefix(PRODUCT), frame.f_lineno)
        if file.startswith(TESTS):
            return None
        frame = frame.f_back
    return Site(call, "a thread", 0) if threading.current_thread() is not threading.main_thread() else None
