"""The outage check asks every node whether its runtime uses the mirror, and never passes what it could not check."""

import asyncio
import json

import pytest

from mirror.admin.coverage.pull_tests import PULL_S_MAX, RETRY_S_MIN, NoRuntimeError, PullTestOutcome, PullTests
from mirror.core.errors import UnavailableError
from mirror.p2p.cluster.images_in_use import USES_MAX
from mirror.p2p.cluster.keys import OUTAGE_GROUP
from tests.support.running_images import AMD

APP = "r.test/app:1"


def cluster(scene):
    image = scene.build(APP)
    scene.add("holder", image.running())
    scene.add("other", [])


@pytest.mark.slow
@pytest.mark.parametrize("names", [(), (APP,)], ids=["running", "named"])
@pytest.mark.parametrize(
    ("outcomes", "code", "covered", "said"),
    [
        ({}, 0, 1, "Never checked: signatures"),
        ({"me": PullTestOutcome.BYPASSED}, 1, 0, "The runtime on me does not use the mirror for r.test."),
        ({"other": PullTestOutcome.BYPASSED, "holder": None}, 1, 0, "The runtime on other does not use"),
        ({"other": PullTestOutcome.STARTING}, 1, 0, "The runtime on other does not use the mirror for r.test."),
        ({"other": PullTestOutcome.FAILED}, 3, 1, "These nodes could not be checked: other."),
        ({"other": None}, 3, 1, "; 1 node could not be checked."),
        ({"holder": None}, 3, 0, "The nodes that have the image could not be checked."),
        ({"other": PullTestOutcome.NO_RUNTIME}, 0, 1, "takes no test pull: the runtime on other."),
    ],
)
async def test_the_check_passes_only_if_every_node_does(scene, names, outcomes, code, covered, said):
    cluster(scene)
    scene.outcomes = outcomes
    got, out, _ = await scene.run("images", "--at-risk", *names)
    assert (got, said in out) == (code, True), out
    assert json.loads((await scene.run("images", "--at-risk", "--json", *names))[1])["covered"] == covered


async def test_other_reports_ask_only_this_node_and_those_that_failed_the_last_check(scene):
    cluster(scene)
    scene.outcomes["other"] = PullTestOutcome.BYPASSED
    assert ((await scene.report())["covered"], scene.tested) == (1, ["me"])
    await scene.run("images", "--at-risk")
    assert (await scene.report())["covered"] == 0
    assert (await scene.report())["result"] == "not_covered"
    scene.outcomes.clear()
    assert (await scene.report())["covered"] == 1
    scene.tested.clear()
    await scene.report()
    assert scene.tested == ["me"]


@pytest.mark.slow
@pytest.mark.parametrize(("count", "code"), [(USES_MAX, 0), (USES_MAX + 1, 3)])
async def test_a_node_with_more_images_than_it_reports_leaves_the_check_incomplete(scene, count, code):
    images = [scene.build(f"r.test/app:{number}") for number in range(count)]
    scene.add("holder", [key for each in images for key in (each.tag(), *each.objects[AMD])])
    scene.uses.tell([each.use for each in images])
    assert (await scene.run("images", "--at-risk"))[0] == code


async def test_every_report_knows_of_a_node_whose_containerd_is_down(scene):
    scene.add("holder", [*scene.build(APP).running(), OUTAGE_GROUP + b"runtime_down"])
    report = await scene.report()
    assert (report["result"], report["covered"], report["unchecked"]) == ("incomplete", 0, 1)
    [note] = report["notes"]
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, note["what"]) == (3, "These nodes could not be checked: holder.")
    assert f"{note['what']}\n  > {note['remedy']}" in out


@pytest.mark.parametrize("names", [(), (APP,)], ids=["running", "named"])
@pytest.mark.parametrize(("old", "code"), [(PullTestOutcome.PASSED, 0), (PullTestOutcome.BYPASSED, 1)])
@pytest.mark.parametrize("new", ["me", "other"])
async def test_waiting_outlasts_only_a_new_node_without_its_files(scene, monkeypatch, names, old, code, new):
    monkeypatch.setattr("mirror.admin.coverage.report.JOINING_S", 0)
    monkeypatch.setattr("mirror.admin.coverage.report.CPU_SHARE_MAX", float("inf"))
    monkeypatch.setattr("mirror.commands.await_cover.INTERVAL_S", 0)
    cluster(scene)
    scene.outcomes = {new: PullTestOutcome.STARTING, "holder": old}
    scene.bypassed.update(["r.test"] if new == "me" else [])
    queries = []

    async def answer(query):
        queries.append(query)
        if len(queries) == 5:
            del scene.outcomes[new]
            scene.bypassed.clear()
        return await scene.coverage.answer(query)

    scene.answer = answer
    got, _, progress = await scene.run("images", "--at-risk", "--wait", *names)
    assert got == code
    assert (f"Waiting for a new node to use the mirror for {APP}." in progress) == (not code or new == "me")


class Runtime:
    """Asks the agent after `delay_s` if it `uses_mirror`, and then the registry unless its pull is cancelled."""

    def __init__(self, *, uses_mirror=True, delay_s=0.0, error=None):
        self.uses_mirror, self.delay_s, self.error = uses_mirror, delay_s, error
        self.pulls = self.at_registry = 0
        self.is_starting = False
        self.tests = PullTests(self.pull, {"unlisted.test"}.intersection, lambda: self.is_starting)

    async def pull(self, image):
        self.pulls += 1
        await asyncio.sleep(self.delay_s)
        if self.error:
            raise self.error
        if self.uses_mirror:
            name, _, tag = image.partition("/")[2].partition(":")
            scope = {"type": "http", "path": f"/v2/{name}/manifests/{tag}"}
            await self.tests.in_front_of(None)(scope, asyncio.Event().wait, lambda _: asyncio.sleep(0))
        self.at_registry += 1

    async def outcome(self, age_s=0):
        while (outcome := (await self.tests.outcomes(["r.test"], age_s))["r.test"]) is PullTestOutcome.RUNNING:
            pass
        return outcome


@pytest.mark.simulated_time
@pytest.mark.parametrize(
    ("how", "outcome", "at_registry"),
    [
        ({}, PullTestOutcome.PASSED, 0),
        ({"delay_s": PULL_S_MAX - 1}, PullTestOutcome.PASSED, 0),
        ({"uses_mirror": False}, PullTestOutcome.BYPASSED, 1),
        ({"delay_s": 3600}, PullTestOutcome.FAILED, 0),
        ({"error": UnavailableError("down")}, PullTestOutcome.FAILED, 0),
        ({"error": NoRuntimeError()}, PullTestOutcome.NO_RUNTIME, 0),
    ],
)
async def test_a_test_passes_if_its_request_arrives_and_then_spares_the_registry(how, outcome, at_registry):
    runtime = Runtime(**how)
    assert await asyncio.gather(runtime.outcome(), runtime.outcome()) == [outcome] * 2
    await asyncio.sleep(60)
    assert (runtime.pulls, runtime.at_registry) == (1, at_registry)


@pytest.mark.simulated_time
async def test_a_failed_test_is_repeated_sooner_than_a_passed_one():
    runtime = Runtime(uses_mirror=False)
    assert await runtime.outcome(10) is PullTestOutcome.BYPASSED
    runtime.uses_mirror = True
    await asyncio.sleep(RETRY_S_MIN + 1)
    assert await runtime.outcome(10) is PullTestOutcome.PASSED
    runtime.uses_mirror = False
    await asyncio.sleep(RETRY_S_MIN + 1)
    assert [await runtime.outcome(10), await runtime.outcome(0)] == [PullTestOutcome.PASSED, PullTestOutcome.BYPASSED]


async def test_a_registry_that_the_files_leave_out_needs_no_pull():
    runtime = Runtime()
    assert (await runtime.tests.outcomes(["unlisted.test"], 0), runtime.pulls) == ({"unlisted.test": "bypassed"}, 0)


@pytest.mark.simulated_time
async def test_a_bypass_from_the_agents_start_never_counts_as_a_lasting_one():
    runtime = Runtime(uses_mirror=False)
    runtime.is_starting = True
    assert set((await runtime.tests.outcomes(["r.test", "unlisted.test"], 600)).values()) == {PullTestOutcome.STARTING}
    runtime.is_starting = False
    assert await runtime.outcome(600) is PullTestOutcome.STARTING
    await asyncio.sleep(600)
    assert await runtime.outcome(600) is PullTestOutcome.BYPASSED
