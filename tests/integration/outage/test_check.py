"""A green outage check means that a fresh node can pull the image while the registries are down.

`pytest -s` prints how many images were red although their pull worked. A failure's seed is the test's parameter.
"""

import random
import shlex
from contextlib import AsyncExitStack

import pytest

from tests.integration.ordinary import code_of
from tests.integration.outage.random_clusters import (
    KEEPS,
    OPEN,
    PROTECTED,
    RULES,
    BuiltImage,
    Cluster,
    compare,
    new_layer,
)
from tests.lifecycle.versions import V0_12

SHORT = (296, 2, 6)
LONG = (pytest.mark.release, pytest.mark.timeout(900))


@pytest.mark.parametrize(
    ("seed", "holders", "count"), [SHORT, *(pytest.param(seed, 3, 20, marks=LONG) for seed in (1, 2, 3))]
)
async def test_every_green_image_can_be_pulled_in_an_outage(lab, seed, holders, count):
    outcome = await compare(lab, seed, holders, count)
    print(outcome)  # noqa: T201
    assert not outcome.wrongly_green
    assert not outcome.wrong_tags
    assert outcome.green >= count / 3, "a check that is always red would pass too"


@pytest.mark.release
async def test_the_short_story_finds_a_withheld_layer_and_a_web_page_in_a_release_that_misses_them(lab):
    outcome = await compare(lab, *SHORT, code_of(V0_12))
    assert outcome.wrongly_green
    assert outcome.wrong_tags


@pytest.mark.release
@pytest.mark.timeout(900)
async def test_a_base_layer_of_a_private_image_is_covered_and_the_printed_remedy_covers_a_second_entry(lab):
    dice = random.Random(0)
    base = new_layer(dice)
    names = f"{PROTECTED}/team/shop:1", f"{OPEN}/team/redis:1"
    private, public = (BuiltImage(name, "gzip", [base, new_layer(dice)]) for name in names)
    twofold = BuiltImage(f"{OPEN}/team/twofold:1", "gzip and zstd", [new_layer(dice), new_layer(dice)])
    images = [private, public, twofold]
    async with AsyncExitStack() as stack:
        cluster = Cluster(lab, stack, dice)
        await cluster.start([KEEPS, KEEPS], RULES)
        agent, (holder, _) = cluster.agents[0], cluster.holders
        for image in images:
            await cluster.publish(image)
            await cluster.pull(holder, image)
        rows = await cluster.check(agent, images)
        assert [rows[each.name]["risk"] for each in images] == ["single_holder", "single_holder", "missing_layers"]

        command = shlex.split(rows[twofold.name]["command"])[1:]
        await agent.command(*command, "--secret-file", str(holder.directory / "secret"))
        assert all(row["covered"] for row in (await cluster.check(agent, images)).values())
        await cluster.begin_outage(images)
        assert [await cluster.pull_on_fresh_node(image) for image in images] == [""] * 3
