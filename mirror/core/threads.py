"""Runs blocking work in threads, and guarantees that work for which `NoThreadError` was raised never runs.

`asyncio.to_thread` lacks that guarantee. If Python cannot start a thread, `to_thread` raises after it has queued the
work, and another thread runs the work later. By then the caller may have closed the file that the work uses, and the
descriptor number may belong to another file.
"""

import asyncio
import contextvars
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Executor


class NoThreadError(OSError):
    """No thread was available. The work has not started, and never will."""


async def in_thread[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run blocking work in a thread, and return its result. Raises `NoThreadError`, or what the work raises.

    Work that has started continues if the caller is cancelled.
    """
    return await begin_in_thread(None, partial(work, *args, **kwargs))


async def in_thread_or_here[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `in_thread`, but run the work on the event loop if no thread is available.

    Use it for work that must not be skipped, such as closing a file.
    """
    try:
        return await in_thread(work, *args, **kwargs)
    except NoThreadError:
        return work(*args, **kwargs)


def begin_in_thread[T](executor: Executor | None, work: Callable[[], T]) -> asyncio.Future[T]:
    """Submit work to an executor, or to the event loop's default one if None. Raises `NoThreadError`."""
    # `result` decides whether the work runs: either a thread marks it as running first, or it is cancelled below.
    result: Future[T] = Future()
    try:
        return asyncio.get_running_loop().run_in_executor(
            executor, _work, result, partial(contextvars.copy_context().run, work)
        )
    except (RuntimeError, MemoryError) as error:
        if result.cancel():
            raise NoThreadError(f"no thread can be had: {error}") from error
        return asyncio.wrap_future(result)  # an existing thread has already started it


def started_threads(count: int) -> ThreadPoolExecutor:
    """Return a pool whose `count` threads are already running, so later work never lacks one. Raises `RuntimeError`."""
    pool = ThreadPoolExecutor(count, thread_name_prefix="work")
    all_started = threading.Event()
    try:
        for _ in range(count):
            pool.submit(all_started.wait)
    finally:
        all_started.set()
    return pool


def _work[T](result: Future[T], work: Callable[[], T]) -> T:
    if not result.set_running_or_notify_cancel():
        raise NoThreadError("it was given up")  # no caller sees this
    try:
        done = work()
    except BaseException as error:
        result.set_exception(error)
        raise
    result.set_result(done)
    return done
