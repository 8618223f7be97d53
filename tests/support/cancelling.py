"""Cancels a call while a thread works for it."""

import asyncio
import threading
from unittest.mock import patch

import pytest

from tests.waiting import PATIENCE_S, until


async def cancel_in_thread(call, owner, name):
    """Cancel the coroutine `call` when its thread has run the function `owner.name`. Return that function's result.

    The thread is held meanwhile. Since Python 3.14, awaiting a thread that has already finished does not suspend.
    """
    function, results, cancelled = getattr(owner, name), [], threading.Event()

    def held(*arguments, **options):
        results.append(result := function(*arguments, **options))
        cancelled.wait(PATIENCE_S)
        return result

    with patch.object(owner, name, held):
        task = asyncio.create_task(call)
        await until(lambda: results)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    cancelled.set()
    return results[0]
