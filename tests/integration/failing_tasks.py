"""Runs an agent whose tasks fail on request. It finds them in the event loop, so it also covers tasks added later.

Pass `FAILING_TASKS` to `tests.integration.agents.Agent` as `within`. Each SIGUSR1 starts the next step of `_play`.
"""

import asyncio
import logging
import signal
import sys
from collections.abc import Coroutine
from contextvars import ContextVar
from types import SimpleNamespace

from mirror.app import lifecycle, restarts
from tests.integration.impatient import run_impatiently
from tests.support.restarts import PlantedError
from tests.waiting import until

FAILING_TASKS = (sys.executable, "-m", "tests.integration.failing_tasks")
MAY_END_THE_AGENT = {"Node.run", "Node._contact_seeds", "HttpServer.serve", "Cluster.advertise"}
LONG_LIVED_S = 5

log = logging.getLogger("tests")
_is_essential = ContextVar("is_essential", default=False)  # a task's children inherit it


class _Fallible(Coroutine):
    """A task's coroutine, whose next cancellation becomes an exception if `fails` is set."""

    def __init__(self, inner):
        self.inner, self.name, self.fails = inner, getattr(inner, "__qualname__", ""), False
        frame = getattr(inner, "cr_frame", None)
        is_ours = frame and frame.f_globals.get("__name__", "").startswith(("mirror.", "gossip."))
        self.is_essential = _is_essential.get() or self.name in MAY_END_THE_AGENT
        self.is_optional = is_ours and not self.is_essential and self.name != "keep_running"

    def send(self, value):
        _is_essential.set(self.is_essential)
        return self._step(self.inner.send, value)

    def throw(self, *error):
        # No bug can raise inside a task group's own wait, and the group would then leave its tasks running.
        if self.fails and not _waits_for_group(self.inner):
            error = (self._failure(),)
        return self._step(self.inner.throw, *error)

    def _step(self, resume, *arguments):
        try:
            return resume(*arguments)
        except asyncio.CancelledError:
            if self.fails:
                raise self._failure() from None
            raise

    def _failure(self):
        self.fails = False
        asyncio.current_task().uncancel()
        return PlantedError(self.name)

    def __await__(self):
        return self.inner.__await__()


def _waits_for_group(coroutine):
    awaited = getattr(coroutine, "cr_await", None)
    return getattr(coroutine, "__qualname__", "") == "TaskGroup.__aexit__" or (awaited and _waits_for_group(awaited))


def _optional_tasks():
    return {task: task.get_coro().name for task in asyncio.all_tasks() if getattr(task.get_coro(), "is_optional", 0)}


def _fail(task):
    task.get_coro().fails = True
    task.cancel()


async def _play():
    steps, may_restart, pauses = asyncio.Semaphore(0), asyncio.Event(), []
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, steps.release)

    async def pause(seconds):
        pauses.append(seconds)
        await may_restart.wait()

    async def report(*words):
        log.info(" ".join(words))
        await steps.acquire()

    async def fail_alone(name):
        tasks, before = await until(lambda: [k for k, each in _optional_tasks().items() if each == name]), len(pauses)
        log.info("failing %s", name)
        _fail(tasks[0])
        await until(lambda: len(pauses) > before)

    restarts.asyncio = SimpleNamespace(**vars(asyncio) | {"sleep": pause})
    await steps.acquire()
    earlier = _optional_tasks()
    await asyncio.sleep(LONG_LIVED_S)
    names = {name for task, name in earlier.items() if not task.done()}
    await report("the tasks are:", *sorted(names))
    may_restart.set()
    for name in sorted(names) * 2:
        await fail_alone(name)
    await until(lambda: names <= set(_optional_tasks().values()))
    may_restart.clear()
    for task in [task for task, name in _optional_tasks().items() if name in names]:
        _fail(task)
    await until(lambda: names.isdisjoint(_optional_tasks().values()))
    await report("all tasks are down")
    may_restart.set()
    await until(lambda: names <= set(_optional_tasks().values()))
    await report("all tasks are back")


async def _serve(*arguments, serve=lifecycle.serve, **options):
    async with asyncio.TaskGroup() as tasks:
        playing = tasks.create_task(_play())
        loop = asyncio.get_running_loop()
        loop.set_task_factory(lambda loop, inner, **more: asyncio.Task(_Fallible(inner), loop=loop, **more))
        await serve(*arguments, **options)
        playing.cancel()
    log.info("the agent has stopped cleanly")


if __name__ == "__main__":
    lifecycle.serve = _serve
    run_impatiently()
