"""Compares the pods of a node with the mirror and one without, in seeded registry trouble, after their tags have moved.

The first seed adds every kind of outage that the benchmark measures, and late caches in front of a working registry.
`tests/property/test_same_image.py` runs many more of these troubles in simulated time.
"""

import asyncio
from math import inf

import pytest

from tests.integration.ordinary import CHECKOUT, NO_MIRROR
from tests.integration.outage.stories import Story, stories_in
from tests.support.troubles import LATE_CACHES, OUTAGES, Trouble

LONG = (pytest.mark.release, pytest.mark.both_containerds)
WATCHED_S, HANG_S = 26, 120
"""How long pods are watched that need not start, and those that must."""
APART_S = 2
"""The time between the starts of stories. All at once can starve the agent of CPU, and it then declares no outage."""


async def difference(story: Story, after_s: float, direct, mirrored) -> str:
    """Play a story, and return what is wrong with the pods of the node with the mirror."""
    trouble = story.trouble
    # The runtime itself waits forever for a request that hangs.
    must_start = trouble.is_outage or (trouble.lasts_s < inf and trouble.how != "hang")
    await asyncio.sleep(after_s)
    await story.begin()
    expected, got, _ = await asyncio.gather(
        story.start_pods(direct, WATCHED_S),
        story.start_pods(mirrored, HANG_S if must_start else WATCHED_S),
        story.end_in_time(),
    )
    if must_start and len(got) < len(story.names):
        return "a pod did not start"
    if trouble.is_outage:
        return "the registry was not down" if expected or got != story.held else ""
    if trouble.how == "slow" and any(each.path.endswith("/v1") for each in story.origin.requests):
        return "a tag was requested past the cache"
    if got.items() & story.held.items():
        return "a pod has the old image"
    return "the images differ" if any(got[name] != expected[name] for name in got.keys() & expected) else ""


@pytest.mark.timeout(600)
@pytest.mark.parametrize("first_seed", [0, *(pytest.param(seed, marks=LONG) for seed in (16, 32, 48))])
async def test_pods_get_the_same_image_in_short_trouble_and_every_held_image_in_an_outage(lab, first_seed):
    troubles = [Trouble.draw(first_seed + each) for each in range(16)]
    if first_seed == 0:
        troubles = [*OUTAGES.values(), *LATE_CACHES, *troubles]
    async with stories_in(lab, troubles, 2, [NO_MIRROR, CHECKOUT]) as (stories, nodes):
        found = await asyncio.gather(*(difference(story, at * APART_S, *nodes) for at, story in enumerate(stories)))
        wrong = [
            f"{story.registry.name}, {story.trouble}: {what}"
            for story, what in zip(stories, found, strict=True)
            if what
        ]
        assert not wrong, "\n".join(wrong)
