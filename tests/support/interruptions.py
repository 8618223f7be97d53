"""Interrupts a coroutine at a chosen wait."""

import types
from itertools import count


@types.coroutine
def interrupted_at(wait: int, work, interrupt):
    """Runs a coroutine, and calls `interrupt` when it starts its n-th wait."""
    resume, value = work.send, None
    for number in count():
        try:
            awaited = resume(value)
        except StopIteration as end:
            return end.value
        if number == wait:
            interrupt()
        try:
            resume, value = work.send, (yield awaited)
        except BaseException as error:  # noqa: BLE001 - passed on to the coroutine
            resume, value = work.throw, error
    return None
