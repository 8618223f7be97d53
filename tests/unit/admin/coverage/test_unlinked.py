"""The check asks the holders whether they serve an object under an image's name, if no link shows that."""

import asyncio
import math

import pytest

from mirror.admin.coverage.risks import Risk
from mirror.admin.coverage.unlinked import UnlinkedObjects
from mirror.admin.coverage.verdict import exit_code
from mirror.core.errors import NotFoundError, UnavailableError
from mirror.core.oci import Digest, Kind, Repository
from mirror.p2p.cluster.keys import content_key
from mirror.p2p.peers.source import CANDIDATES_MAX
from tests.support.running_images import AMD, Scene

pytestmark = pytest.mark.simulated_time

APP = "r.test/app:1"
WITHHOLDS, IS_DOWN = NotFoundError("withheld"), UnavailableError("down")


def cluster(errors):
    """A scene with a holder of one image for each error, which the holder raises for the image's last layer."""
    scene = Scene()
    scene.is_linked = False
    scene.image = image = scene.build(APP)
    for number, error in enumerate(errors):
        scene.add(f"n{number}", image.running())
        scene.holder_errors[f"n{number}", image.objects[AMD][-1]] = error
    return scene


async def next_report(scene, query):
    """Reports at the same instant share their answers, so this one comes a millisecond after the last."""
    await asyncio.sleep(0.001)
    return await scene.coverage.answer(query)


async def check(scene):
    report = await next_report(scene, {"images": APP})
    return report["images"][0]["risk"], exit_code(report)


@pytest.mark.parametrize(
    ("errors", "result"),
    [
        ([None, None], (None, 0)),
        ([WITHHOLDS, WITHHOLDS], ("withheld", 1)),
        ([WITHHOLDS, IS_DOWN], ("unchecked", 3)),
        ([IS_DOWN, None], (None, 0)),
        ([WITHHOLDS] * (CANDIDATES_MAX - 1) + [None], (None, 0)),
        ([WITHHOLDS] * 297 + [None] * 3, ("withheld", 1)),
        ([WITHHOLDS, None, None] * 100, (None, 0)),
    ],
)
async def test_an_image_is_covered_only_if_a_pull_finds_a_holder_that_serves_it(errors, result):
    scene = cluster(errors)
    assert {await check(scene) for _ in range(5)} == {result}


@pytest.mark.parametrize(("is_linked", "risk"), [(True, None), (False, "image_unknown")])
async def test_a_digest_that_nodes_hold_only_under_another_name_has_no_cover(is_linked, risk):
    scene = cluster([None, None])
    scene.is_linked = is_linked
    report = await next_report(scene, {"images": f"r.test/app@{scene.image.use.digest}"})
    assert report["images"][0]["risk"] == risk


async def test_no_holder_is_asked_about_a_linked_object():
    scene = cluster([WITHHOLDS] * 2)
    scene.is_linked = True
    assert (await check(scene), scene.asked) == ((None, 0), [])


@pytest.mark.parametrize("error", [None, WITHHOLDS])
async def test_more_holders_cost_no_more_requests_and_each_report_asks_the_same_ones(error):
    few, many = cluster([error] * 20), cluster([error] * 400)
    await check(few), await check(many)
    first = list(many.asked)
    await check(many)
    assert len(first) == len(few.asked)
    assert many.asked == first * 2


async def test_the_next_report_shows_a_change_at_the_holders():
    scene = cluster([None, None])
    assert await check(scene) == (None, 0)
    scene.holder_errors = dict.fromkeys(scene.holder_errors, WITHHOLDS)
    assert await check(scene) == ("withheld", 1)
    scene.add("new", scene.image.objects[AMD])
    assert await check(scene) == (None, 0)


async def test_the_other_entries_of_a_spare_copy_are_checked_too():
    scene = cluster([])
    index = scene.manifests.combine(APP, scene.build("r.test/gzip:1"), scene.build("r.test/zstd:1"))
    scene.configure(prefetch_copies=1)
    scene.add("a", index.running())
    scene.holder_errors["a", index.objects[AMD][-1]] = WITHHOLDS
    assert await check(scene) == ("withheld", 1)


@pytest.mark.parametrize(("error", "risk"), [(None, None), (WITHHOLDS, Risk.WITHHELD)])
async def test_a_report_without_time_keeps_the_earlier_result(error, risk):
    asked = []

    async def ask(name, _request):
        asked.append(name)
        if error:
            raise error

    withheld, now = UnlinkedObjects(ask), asyncio.get_running_loop().time()

    def assess(holders, left_s):
        key = content_key(Digest.of(b"layer"))
        return withheld.risk(Repository("r.test", "app"), Kind.BLOB, key, holders, now + left_s)

    assert await assess({"a"}, 0) is Risk.UNCHECKED
    assert await assess({"a"}, 60) is risk
    assert await assess({"a", "b"}, 0) is risk
    assert await assess({"b"}, 0) is (risk or Risk.UNCHECKED)
    assert asked == ["a"]


@pytest.mark.parametrize("is_named", [False, True])
async def test_a_report_asks_first_for_the_images_that_have_no_answers_yet(is_named, monkeypatch):
    monkeypatch.setattr("mirror.admin.coverage.report.AT_ONCE", 1)
    monkeypatch.setattr("mirror.admin.coverage.report.CPU_SHARE_MAX", math.inf)
    scene, names = cluster([None]), [APP]
    for name in ("r.test/a:1", "r.test/z:1"):
        await next_report(scene, {"images": ",".join(names)} if is_named else {})
        names.append(name)
        scene.add(name[7], scene.build(name).running())
        scene.asked.clear()
        await next_report(scene, {"images": ",".join(names)} if is_named else {})
        assert scene.asked[0] == name[7]
        assert "n0" in scene.asked, "the time that is left is used to ask again"


async def test_a_report_asks_once_for_an_object_that_several_images_share():
    scene = cluster([None])
    await next_report(scene, {"images": f"{APP},r.test/app@{scene.image.use.digest}"})
    once = len(scene.image.objects[AMD])
    scene.asked.clear()
    await next_report(scene, {"images": f"{APP},r.test/app@{scene.image.use.digest}"})
    assert len(scene.asked) == once


@pytest.mark.parametrize(("lasting", "result"), [("n0", (None, 0)), ("n1", ("withheld", 1)), ("n2", (None, 0))])
async def test_a_lasting_node_that_withholds_a_layer_is_no_lasting_copy(lasting, result):
    scene = cluster([None, WITHHOLDS, None])
    scene.configure(prefetch_copies=2, prefetch_copies_nodes=(lasting,))
    assert await check(scene) == result


async def test_an_image_that_no_client_may_pull_in_an_outage_is_not_covered():
    scene = cluster([None, None])
    scene.without_cover = {"r.test"}
    assert await check(scene) == ("no_grant", 1)
