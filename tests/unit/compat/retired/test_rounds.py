"""`Rounds` runs jobs in batches on one thread, and never runs a job after its cancelled caller has returned."""

import asyncio
import threading

import pytest

from mirror.compat.retired.rounds import Rounds
from mirror.core.threads import NoThreadError
from tests.waiting import HANG_S

TICK_S = 0.02


async def thread_exited():
    """Wait until the thread of `Rounds` has exited."""
    async with asyncio.timeout(HANG_S):
        while any(thread.name == "rounds" for thread in threading.enumerate()):
            await asyncio.sleep(TICK_S)


async def test_all_work_is_done_by_one_thread_that_ends_when_there_is_none():
    rounds = Rounds(TICK_S)
    for _ in range(2):
        threads = await asyncio.gather(*(rounds.run(threading.get_ident, TICK_S) for _ in range(20)))
        assert len({*threads} - {threading.get_ident()}) == 1
        await thread_exited()


async def test_an_exception_reaches_only_the_caller_of_its_job():
    def fail():
        raise BlockingIOError

    rounds = Rounds(TICK_S)
    failed, done = await asyncio.gather(rounds.run(fail, TICK_S), rounds.run(lambda: 7, TICK_S), return_exceptions=True)
    assert (type(failed), done) == (BlockingIOError, 7)


async def test_a_job_with_a_longer_period_waits_and_never_starts_once_cancelled():
    rounds, begun = Rounds(TICK_S), []
    late = asyncio.create_task(rounds.run(lambda: begun.append("late"), 10_000 * TICK_S))
    for _ in range(3):
        await rounds.run(lambda: begun.append("soon"), TICK_S)
    late.cancel()
    await thread_exited()
    assert begun == ["soon"] * 3


async def test_cancelling_a_running_job_waits_for_it_to_finish():
    begun, may_end = threading.Event(), threading.Event()
    working = asyncio.create_task(Rounds(TICK_S).run(lambda: (begun.set(), may_end.wait(10))[1], TICK_S))
    assert await asyncio.to_thread(begun.wait, 10)
    working.cancel()
    await asyncio.sleep(3 * TICK_S)
    assert not working.done()
    may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await working


async def test_a_job_fails_if_no_thread_can_start_and_the_next_job_tries_again(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    rounds, begun = Rounds(TICK_S), []
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(NoThreadError):
            await rounds.run(lambda: begun.append("first"), TICK_S)
    await rounds.run(lambda: begun.append("second"), TICK_S)
    assert begun == ["second"]
