"""A simulation gives the same result however the machine schedules threads."""

import asyncio
import threading
import time

import pytest

from tests.support import simulated_time


def test_blocking_work_takes_no_simulated_time_and_starts_no_thread(monkeypatch):
    async def work():
        async with asyncio.timeout(1):
            await asyncio.to_thread(time.sleep, 0.01)
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(divmod, 1, 0)
        return await asyncio.to_thread(divmod, 7, 2), asyncio.get_running_loop().time()

    monkeypatch.setattr(threading.Thread, "start", lambda _: pytest.fail("a thread was started"))
    assert simulated_time.run(work()) == ((3, 1), 0)
