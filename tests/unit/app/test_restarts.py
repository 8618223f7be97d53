"""When a failed task starts again, and that a restart which no test has planted fails that test."""

import asyncio
import subprocess
import sys
from itertools import pairwise

import pytest

from mirror.app.restarts import RECOVERED_S, failed_tasks, keep_running
from mirror.core.observability.metrics import Metrics
from tests.support.restarts import PlantedError, assert_no_restart
from tests.support.simulated_time import run


async def fail():
    raise PlantedError


def test_pauses_grow_to_five_minutes_and_are_short_again_after_a_recovery():
    starts, metrics = [], Metrics()

    async def task():
        starts.append(asyncio.get_running_loop().time())
        await asyncio.sleep(RECOVERED_S + 1 if len(starts) == 9 else 0)
        if len(starts) < 10:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(fail())

    run(keep_running(task, metrics))
    assert [round(b - a) for a, b in pairwise(starts)] == [5, 10, 20, 40, 80, 160, 300, 300, RECOVERED_S + 1 + 5]
    assert failed_tasks(metrics) == [task.__qualname__]


async def test_a_task_that_fails_while_it_is_cancelled_does_not_hold_up_the_shutdown():
    started = asyncio.Event()

    async def task():
        try:
            started.set()
            await asyncio.Event().wait()
        finally:
            await fail()

    running = asyncio.create_task(keep_running(task, Metrics()))
    await started.wait()
    running.cancel()
    await asyncio.wait([running], timeout=20)
    assert running.cancelled()


def test_a_stray_cancellation_is_a_failure_which_the_tests_notice(read_restarts):
    errors = [asyncio.CancelledError]

    async def task():
        if errors:
            raise errors.pop()

    run(keep_running(task, Metrics()))
    with pytest.raises(AssertionError, match="CancelledError"):
        assert_no_restart(read_restarts())


@pytest.mark.slow
def test_the_tests_notice_a_restart_in_a_child_process(read_restarts):
    program = (
        "import asyncio, mirror.app.lifecycle as app; "
        "asyncio.run(app.at_most(0.1, app.keep_running(lambda: 1 / 0, app.Metrics())))"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
    with pytest.raises(AssertionError, match="ZeroDivisionError"):
        assert_no_restart(read_restarts())
