"""The prefetch jobs for the images that the settings list."""

import asyncio
import time

from mirror.prefetch import configured
from mirror.prefetch.configured import follow_configuration
from mirror.prefetch.jobs import JobQueue, JobState
from tests.support.simulated_time import run
from tests.waiting import HANG_S, until


async def test_jobs_follow_the_configured_list_and_are_added_again_periodically(monkeypatch):
    for name, seconds in {"START_S": 0, "POLL_INTERVAL_S": 0.01, "AGAIN_S": 0.2}.items():
        monkeypatch.setattr(configured, name, seconds)
    wishes, images = JobQueue(time.monotonic), ["a", "b"]
    following = asyncio.create_task(follow_configuration(wishes, lambda: images))

    async def waiting(*wanted):
        async def right():
            return [each.image for each in wishes.all() if each.state is JobState.WAITING] == list(wanted)

        await until(right, HANG_S)

    await waiting("a", "b")
    wishes.ends("a")
    await waiting("b")
    await waiting("b", "a")
    images[:] = ["b", "c"]
    await waiting("b", "c")
    assert wishes.get("a") is None
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)


def test_changes_to_the_list_do_not_postpone_the_check_of_the_other_images():
    async def scene():
        wishes, images = JobQueue(asyncio.get_running_loop().time), ["stays", "changes"]
        following = asyncio.create_task(follow_configuration(wishes, lambda: images))
        await asyncio.sleep(2 * configured.START_S)
        wishes.ends("stays")
        for number in range(3):
            images[1] = f"changes:{number}"
            await asyncio.sleep(configured.AGAIN_S / 2)
        following.cancel()
        return wishes.get("stays").state

    assert run(scene()) is JobState.WAITING
