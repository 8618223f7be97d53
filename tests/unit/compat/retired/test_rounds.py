"""Work in rounds: together, in one thread, and never behind the back of who gave it up."""

import asyncio
import threading

import pytest

from mirror.compat.retired.rounds import Rounds
from mirror.core.threads import NoThreadError

TICK_S = 0.02


async def rested():
    """Wait until no thread goes round."""
    async with asyncio.timeout(5):
        while any(thread.name == "rounds" for thread in threading.enumerate()):
            await asyncio.sleep(TICK_S)


async def test_all_work_is_done_by_one_thread_that_ends_when_there_is_none():
    rounds = Rounds(TICK_S)
    for _ in range(2):
        threads = await asyncio.gather(*(rounds.run(threading.get_ident, TICK_S) for _ in range(20)))
        assert len({*threads} - {threading.get_ident()}) == 1
        await rested()


async def test_what_one_raises_is_its_own():
    def fail():
        raise BlockingIOError

    rounds = Rounds(TICK_S)
    failed, done = await asyncio.gather(rounds.run(fail, TICK_S), rounds.run(lambda: 7, TICK_S), return_exceptions=True)
    assert (type(failed), done) == (BlockingIOError, 7)


async def test_work_of_a_longer_period_waits_for_it_and_is_never_begun_once_it_was_given_up():
    rounds, begun = Rounds(TICK_S), []
    late = asyncio.create_task(rounds.run(lambda: begun.append("late"), 10_000 * TICK_S))
    for _ in range(3):
        await rounds.run(lambda: begun.append("soon"), TICK_S)
    late.cancel()
    await rested()
    assert begun == ["soon"] * 3


async def test_who_gives_up_work_that_has_begun_waits_for_its_end():
    begun, may_end = threading.Event(), threading.Event()
    working = asyncio.create_task(Rounds(TICK_S).run(lambda: (begun.set(), may_end.wait(10))[1], TICK_S))
    assert await asyncio.to_thread(begun.wait, 10)
    working.cancel()
    await asyncio.sleep(3 * TICK_S)
    assert not working.done()
    may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await working


async def test_without_a_thread_nothing_is_begun_and_the_next_work_gets_one(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    rounds, begun = Rounds(TICK_S), []
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(NoThreadError):
            await rounds.run(lambda: begun.append("first"), TICK_S)
    await rounds.run(lambda: begun.append("second"), TICK_S)
    assert begun == ["second"]
