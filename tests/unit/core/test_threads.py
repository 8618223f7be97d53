"""Blocking work either runs in a thread and is awaited, or never starts."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from mirror.core.threads import NoThreadError, in_thread, in_thread_or_here, started_threads


class Exhausted(ThreadPoolExecutor):
    """A pool that cannot start another thread. As in CPython, it raises after the work is already queued."""

    exhausted = False

    def submit(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = super().submit(work, *args, **kwargs)
        if self.exhausted:
            raise RuntimeError("can't start new thread")
        return future


@pytest.fixture
async def pool() -> Exhausted:
    pool = Exhausted(1)
    asyncio.get_running_loop().set_default_executor(pool)
    return pool


async def test_the_result_or_exception_of_the_work_reaches_the_caller(pool: Exhausted) -> None:
    assert await in_thread(divmod, 7, 2) == (3, 1)
    with pytest.raises(ZeroDivisionError):
        await in_thread(divmod, 7, 0)


async def test_work_never_starts_after_its_caller_got_no_thread_error(pool: Exhausted) -> None:
    busy = threading.Event()
    done: list[int] = []
    working = asyncio.create_task(in_thread(busy.wait))
    await asyncio.sleep(0.01)
    pool.exhausted = True
    with pytest.raises(NoThreadError):
        await in_thread(done.append, 1)
    await in_thread_or_here(done.append, 2)
    pool.exhausted = False
    busy.set()
    await working
    await in_thread(done.append, 3)
    assert done == [2, 3]


def test_a_pool_has_all_threads_from_the_start() -> None:
    before = set(threading.enumerate())  # the threads of earlier tests can end at any time
    with started_threads(5):
        assert sum(thread.name.startswith("work") for thread in set(threading.enumerate()) - before) == 5
