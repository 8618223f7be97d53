"""The owner of tasks that outlive their caller."""

import asyncio

import pytest

from mirror.core.background_tasks import BackgroundTasks


async def fail():
    raise KeyError("lost")


async def test_a_failure_is_logged_once_and_the_other_tasks_go_on(caplog):
    tasks, go = BackgroundTasks(), asyncio.Event()
    other = tasks.start(go.wait())
    await asyncio.wait([tasks.start(fail())])
    go.set()
    await tasks.wait()
    assert other.result() is True
    assert [record.exc_info[0] for record in caplog.records] == [KeyError]


async def test_the_failure_of_an_adopted_task_is_left_to_the_caller(caplog):
    with pytest.raises(KeyError):
        await BackgroundTasks().adopt(asyncio.create_task(fail()))
    assert caplog.records == []


async def test_closing_cancels_the_tasks_and_waits_for_their_cleanup(caplog):
    tasks, began, cleaned = BackgroundTasks(), asyncio.Event(), []

    async def work():
        try:
            began.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned.append(True)

    task = tasks.start(work())
    await began.wait()
    await tasks.aclose()
    assert (task.cancelled(), cleaned, caplog.records) == (True, [True], [])
