"""Pods get the last known image in a lasting outage, and in no other trouble. Time is simulated."""

import asyncio
import random
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.repetitions import first_in_ci
from tests.support.troubles import Trouble, kubelet
from tests.unit.pull.moving_tag import NEW, OLD
from tests.unit.pull.outages.world import BEARER, FOREVER, LEFT, World, play

FAILURES = [429, 500, 502, 503, 504, "reset", "refused", "dropped"]
TROUBLES = st.lists(st.sampled_from(FAILURES), max_size=8)


def containerd_survives(troubles: list) -> bool:
    """Whether some version of containerd sends another request after these. Source: `retryRequest` in resolver.go."""
    is_retried = (
        each in {429, "reset", "dropped"} or (each in {500, 503, 504} and each != before)
        for before, each in pairwise([None, *troubles])
    )
    return len(troubles) < 6 and all(is_retried)


def images_of_pods(trouble: Trouble, seed: int, pods: int) -> list:
    async def scene(world: World) -> list:
        now, dice = asyncio.get_running_loop().time, random.Random(seed)
        begun_at, probe = now(), "anonymous" if trouble.is_private else "authorized"
        kinds = {"challenge": "anonymous", "digest": "authorized", "probe": probe}
        failure = {"hang": FOREVER, "eof": (trouble.late_s, "reset")}.get(trouble.how, (trouble.late_s, trouble.how))
        world.trouble = lambda kind: failure if trouble.meets(kinds.get(kind, kind), now() - begun_at, dice) else None

        async def pull(_name):
            image = await world.pull(gets_token=world.trouble("token") is None)
            assert image == OLD or not trouble.is_outage, f"seed {seed}: the runtime is left alone in {trouble}"
            return image if image in {OLD, NEW} else None

        return list((await kubelet(pull, range(pods), 180)).values())

    return play(scene)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", first_in_ci(1, (range(start, start + 120) for start in range(0, 3000, 120))), ids=str)
def test_pods_get_the_last_known_image_exactly_in_a_lasting_outage(seeds):
    for seed in seeds:
        trouble = Trouble.draw(seed)
        images, story = images_of_pods(trouble, seed, 3), f"seed {seed}: {trouble}"
        if trouble.is_outage:
            assert images == [OLD] * 3, story
        elif trouble.lasts_s < FOREVER:
            assert images == [NEW] * 3, story
        else:
            assert OLD not in images, story


SINGLE = st.tuples(st.sampled_from(["challenge", "token", "tag"]), TROUBLES.filter(containerd_survives))
SLOW = st.tuples(st.sampled_from(["token", "tag"]), st.sampled_from([[2.5], [8.0], [19.0], [23.0]]))
LASTING = st.tuples(st.just("lasting"), st.sampled_from(FAILURES))


@pytest.mark.slow
@settings(max_examples=60, derandomize=True)
@given(st.lists(st.tuples(SINGLE | SLOW | LASTING, st.sampled_from([0.0, 1.5, 30.0])), max_size=6))
def test_in_any_series_of_pulls_only_those_in_a_lasting_outage_get_the_last_known_image(steps):
    async def scene(world: World) -> None:
        for (kind, trouble), pause_s in steps:
            await asyncio.sleep(pause_s)
            if kind == "lasting":
                world.fails(trouble)
            elif trouble.count("dropped") > 1:  # two connection timeouts of the agent are within one of containerd
                world.meets(kind, "dropped", "dropped")
            else:
                world.meets(kind, *trouble)
            # In an outage, the late answer to an earlier pull can make the new image the last known one.
            assert await world.pull() in ({OLD, NEW} if kind == "lasting" else {NEW, LEFT})

    play(scene, challenge=BEARER)


@pytest.mark.slow
@pytest.mark.parametrize("stories", first_in_ci(1, [600, 1500]))
@pytest.mark.parametrize(("how", "late_s", "percent_max"), [(503, 0, 0.1), (503, 3, 2), ("hang", 0, 2)])
def test_pods_rarely_get_an_old_image_if_a_third_of_the_requests_fail_at_random(how, late_s, percent_max, stories):
    trouble = Trouble("all", how, late_s, every=3, is_private=True)
    seeds = [seed for seed in range(stories) if OLD in images_of_pods(trouble, seed, 2)]
    assert 100 * len(seeds) <= percent_max * stories, seeds
