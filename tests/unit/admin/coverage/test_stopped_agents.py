"""The images of a node whose agent has stopped stay in the outage check until the node itself is gone."""

import asyncio
import json
import socket
from contextlib import asynccontextmanager

import pytest

from gossip import Status
from gossip.state.epoch import Epoch
from mirror.admin.coverage import stopped_agents
from mirror.admin.coverage.alerting import REPORTS_MIN
from mirror.admin.coverage.stopped_agents import KEEP_S, PROBE_INTERVAL_S, SILENT_S_MAX, machine_answers
from mirror.p2p.cluster.keys import UseFlag, agent_image_key
from mirror.p2p.peers.link import PART_BYTES_MAX
from tests.support.running_images import AMD, ARM, Scene

APP, SHARED = "r.test/app:1", "r.test/shared:1"


@pytest.fixture(autouse=True)
def fresh_reports(monkeypatch):
    monkeypatch.setattr("mirror.admin.coverage.report.CPU_SHARE_MAX", float("inf"))
    monkeypatch.setattr("mirror.admin.coverage.report.JOINING_S", 0)
    monkeypatch.setattr("mirror.commands.await_cover.INTERVAL_S", 0)
    monkeypatch.setattr(stopped_agents, "REUSE_S", 0)
    monkeypatch.setattr(stopped_agents, "JOIN_S", 0)


def cluster(scene):
    """Only `holder` runs and has `APP`."""
    scene.app, scene.shared = scene.build(APP), scene.build(SHARED)
    scene.add("holder", [*scene.app.running(), *scene.shared.running()])
    scene.add("other", scene.shared.running())
    scene.add("third", scene.shared.running())
    return scene


async def risks(scene):
    return {row["name"]: row["risk"] for row in (await scene.report())["images"] if row["risk"]}


@asynccontextmanager
async def tidying(scene):
    task = asyncio.create_task(scene.stopped.keep_tidy())
    yield
    task.cancel()


@pytest.mark.parametrize("status", [Status.LEFT, Status.DOWN])
async def test_the_image_of_a_stopped_agent_is_at_risk_until_its_machine_is_gone(scene, status):
    cluster(scene).stop_agent("holder", status)
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, "1 of 2 running images" in out, "Start the agent" in out) == (1, True, True), out
    [row] = json.loads((await scene.run("images", "--at-risk", "--json"))[1])["images"]
    assert (row["name"], row["risk"], row["running_on"]["names"]) == (APP, "agent_stopped", ["holder"])
    scene.machines.clear()
    code, out, _ = await scene.run("images", "--at-risk")
    assert (code, "1 of 1 running images" in out) == (0, True)


@pytest.mark.parametrize("is_registered", [False, True])
async def test_kubernetes_knows_better_than_the_address_whether_a_node_exists(is_registered):
    scene = cluster(Scene())
    scene.stop_agent("holder")
    scene.registered["holder"] = is_registered
    scene.machines = set() if is_registered else {"holder"}
    assert bool(await risks(scene)) == is_registered


async def test_the_image_is_covered_if_another_node_can_serve_it():
    scene = cluster(Scene())
    scene.add("spare", [scene.app.tag(), *scene.app.objects[AMD]])
    scene.stop_agent("holder")
    report = await scene.report()
    assert (report["result"], report["covered"]) == ("covered", 2)


async def test_the_same_image_on_another_platform_is_no_cover():
    scene = cluster(Scene())
    scene.add("arm", scene.shared.running(ARM), ARM)
    scene.stop_agent("arm")
    assert (await risks(scene))[SHARED] == "agent_stopped"


async def test_a_drained_node_changes_nothing_although_it_was_the_last_with_the_old_agent():
    scene = cluster(Scene())
    agent, job = scene.build("r.test/skvaller:old"), scene.build("r.test/job:1")
    before = await risks(scene)
    own = [*agent.running(), agent_image_key(agent.use.digest), *job.running(), job.use.finished_key]
    scene.add("drained", [*scene.shared.running(), *own])
    scene.stop_agent("drained")
    assert await risks(scene) == before


async def test_an_update_raises_no_alert_but_an_agent_that_stays_stopped_does():
    scene = cluster(Scene())
    scene.configure(prefetch_copies=2)
    scene.node.add(UseFlag.COPIES.value)
    scene.stop_agent("holder")
    await scene.coverage.watch()
    scene.add("holder", scene.app.running(), epoch=Epoch(2, 1))
    for _ in range(REPORTS_MIN):
        await scene.coverage.watch()
        assert not any(scene.gaps.values())
    scene.stop_agent("holder")
    for _ in range(REPORTS_MIN):
        await scene.coverage.watch()
    assert {reason for reason, count in scene.gaps.items() if count} == {"agent_stopped"}


async def test_waiting_outlasts_an_update(scene):
    cluster(scene).stop_agent("holder")
    queries = []

    async def answer(query):
        queries.append(query)
        if len(queries) == 5:
            scene.add("holder", scene.app.running(), epoch=Epoch(2, 1))
        return await scene.coverage.answer(query)

    scene.answer = answer
    assert (await scene.run("images", "--at-risk", "--wait"))[0] == 0


async def test_an_agent_that_crashes_again_before_it_lists_its_containers_keeps_its_images():
    scene = cluster(Scene())
    scene.stop_agent("holder")
    scene.add("holder", [], reports=False, epoch=Epoch(2, 1))
    assert (await scene.report())["result"] == "incomplete"
    scene.stop_agent("holder", Status.DOWN)
    assert await risks(scene) == {APP: "agent_stopped"}


@pytest.mark.simulated_time
@pytest.mark.parametrize(
    ("silent_s", "then_s", "is_kept"),
    [(SILENT_S_MAX / 2, 3600, True), (SILENT_S_MAX + 2 * PROBE_INTERVAL_S, 0, False), (0, KEEP_S + 120, False)],
    ids=["reboot", "reused address", "uninstalled"],
)
async def test_a_node_is_forgotten_after_a_long_silence_or_after_two_days(silent_s, then_s, is_kept):
    scene = cluster(Scene())
    scene.stop_agent("holder")
    async with tidying(scene):
        scene.machines.clear()
        await asyncio.sleep(silent_s)
        scene.machines.add("holder")
        await asyncio.sleep(then_s)
    assert bool(await scene.stopped.uses()) == is_kept


@pytest.mark.simulated_time
async def test_a_drained_node_does_not_return_when_its_address_is_reused_and_a_daemonset_is_updated():
    scene = Scene()
    daemon = scene.build(SHARED)
    for name in ("drained", "other"):
        scene.add(name, daemon.running())
    scene.stop_agent("drained")
    scene.machines.clear()
    async with tidying(scene):
        await asyncio.sleep(2 * PROBE_INTERVAL_S)
    scene.machines.add("drained")
    scene.add("other", scene.build("r.test/shared:2").running(), epoch=Epoch(2, 1))
    assert not await scene.stopped.uses()


@pytest.mark.parametrize("images", [1, 2000])
async def test_a_new_agent_takes_over_what_another_remembers(monkeypatch, images):
    old, new = Scene(), Scene()
    old.add("holder", [old.build(f"r.test/app:{number}").use.key for number in range(images)])
    old.stop_agent("holder")
    new.machines = old.machines
    for name in ("old", "older", "broken"):
        new.add(name, [])
    answer = json.dumps(await old.stopped.answer_member({}))
    answers = {"old": json.loads(answer), "older": {}, "broken": {"nodes": [{"name": 1}]}}

    async def events():
        yield

    monkeypatch.setattr(new.node, "events", events)
    await new.stopped.inherit(lambda name, _path: asyncio.sleep(0, answers[name]))
    inherited = await new.stopped.uses()
    assert len(answer) < PART_BYTES_MAX
    assert len(inherited) >= min(images, 500)
    assert inherited.items() <= (await old.stopped.uses()).items()


async def test_a_machine_answers_whether_its_port_is_open_or_closed_but_not_if_it_is_silent(monkeypatch):
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        address = server.getsockname()
        assert await machine_answers(*address)
        monkeypatch.setattr(stopped_agents, "PROBE_S_MAX", 0.05)
        assert not await machine_answers(*address)  # the kernel drops it, because the first one fills the backlog
    monkeypatch.undo()
    assert await machine_answers(*address)
