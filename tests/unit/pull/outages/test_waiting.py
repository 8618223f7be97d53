"""Which request a pull joins."""

import asyncio
import gc
import weakref

import pytest

from mirror.pull.outages.waiting import SharedRequests
from mirror.pull.policy import TAG_MOMENT_S

pytestmark = pytest.mark.simulated_time


async def test_a_pull_joins_only_a_request_that_has_just_begun():
    requests = SharedRequests()
    hanging = requests.send("tag", lambda: asyncio.sleep(1.5 * TAG_MOMENT_S))
    assert requests.send("tag", lambda: asyncio.sleep(0)) is hanging
    await asyncio.sleep(1.1 * TAG_MOMENT_S)
    later = requests.send("tag", lambda: asyncio.sleep(TAG_MOMENT_S))
    assert later is not hanging
    await hanging
    assert requests.find("tag") is later
    await later


async def test_a_request_that_has_just_ended_is_not_joined():
    requests = SharedRequests()

    async def answer():
        return "old"

    request = requests.send("tag", answer)
    await asyncio.sleep(0)
    assert request.done()
    assert requests.find("tag") is None


async def test_requests_that_no_pull_waits_for_leave_neither_memory_nor_a_logged_error(caplog):
    requests = SharedRequests()

    async def fail():
        await asyncio.sleep(3 * TAG_MOMENT_S)
        raise TimeoutError

    gc.collect()  # the garbage of earlier tests may log too
    caplog.clear()
    sent = [weakref.ref(requests.send("tag", fail))]
    await asyncio.sleep(2 * TAG_MOMENT_S)
    sent.append(weakref.ref(requests.send("tag", fail)))
    await asyncio.sleep(0)
    sent[-1]().cancel()
    await asyncio.sleep(2 * TAG_MOMENT_S)
    gc.collect()
    assert [each() for each in sent] == [None, None]
    assert not caplog.records
