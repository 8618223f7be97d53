"""Work that blocks, done by threads of the event loop: either its caller gets the result, or it is never begun.

`asyncio.to_thread` does not promise that. When Python cannot start a thread, it raises after the work was queued, and
another thread does it later: to a file that was given up, or a descriptor whose number is another's by then.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, ParamSpec, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Executor

P = ParamSpec("P")
T = TypeVar("T")


class NoThreadError(OSError):
    """The work could not be given to a thread. It was not begun, and will not be."""


async def in_thread(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Do blocking work in a thread; what it returns or raises. Raises `NoThreadError`.

    Work that has begun goes on when the caller is cancelled.
    """
    return await begin_in_thread(None, partial(work, *args, **kwargs))


async def in_thread_or_here(work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """The same for what has to be done, such as closing a file: without a thread, the event loop waits for it."""
    try:
        return await in_thread(work, *args, **kwargs)
    except NoThreadError:
        return work(*args, **kwargs)


def begin_in_thread(executor: Executor | None, work: Callable[[], T]) -> asyncio.Future[T]:
    """Give work to a thread of an executor, by default of the event loop's. Raises `NoThreadError`."""
    result: Future[T] = Future()
    try:
        return asyncio.get_running_loop().run_in_executor(
            executor, _work, result, partial(contextvars.copy_context().run, work)
        )
    except (RuntimeError, MemoryError) as error:
        if result.cancel():
            raise NoThreadError(f"no thread can be had: {error}") from error
        return asyncio.wrap_future(result)  # another thread does it already


def started_threads(count: int) -> ThreadPoolExecutor:
    """A pool of `count` threads, which all run already: no later work lacks one. Raises `RuntimeError`."""
    pool = ThreadPoolExecutor(count, thread_name_prefix="work")
    all_started = threading.Event()
    try:
        for _ in range(count):
            pool.submit(all_started.wait)
    finally:
        all_started.set()
    return pool


def _work(result: Future[T], work: Callable[[], T]) -> T:
    if not result.set_running_or_notify_cancel():
        raise NoThreadError("it was given up")  # to nobody
    try:
        done = work()
    except BaseException as error:
        result.set_exception(error)
        raise
    result.set_result(done)
    return done
