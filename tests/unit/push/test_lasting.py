"""What the outage check and the alerts say about the copies of pushed images."""

import json

import pytest

from mirror.admin.coverage.alerting import REPORTS_MIN
from mirror.admin.coverage.report import CoverageReport
from mirror.app import coverage
from tests.unit.push.agents import agents
from tests.waiting import until

NAME = "skvaller.internal/app:v1"
LASTING = {"prefetch_copies": 2, "prefetch_copies_nodes": "n0", "disk_free_min": 0}

pytestmark = pytest.mark.slow


async def check(agent, capsys, *names):
    capsys.readouterr()
    return await agent.command("images", "--at-risk", *names), capsys.readouterr().out


async def test_a_full_lasting_node_fails_the_check_and_raises_the_alert(tmp_path, capsys, monkeypatch):
    reports = []

    def create(*args, **kwargs):
        reports.append(CoverageReport(*args, **kwargs))
        return reports[-1]

    async def says(text):
        return text in (await check(worker, capsys))[1]

    monkeypatch.setattr(coverage, "CoverageReport", create)
    async with agents(tmp_path, 4, prefetch_copies_images=NAME, **LASTING) as (lasting, worker, *_):
        await lasting.replica.handover.drain()
        assert (await worker.push("v1", bytes(8000))).status == 201
        await until(lambda: len(lasting.replica.catalog.images()) == 1)
        [record] = lasting.replica.catalog.images()
        await until(lambda: len(lasting.replica.reports.placement().keepers(record)) == 3)
        lasting.replica.directory.blobs.bytes_max = 10_000
        await lasting.replica.handover.drain(undo=True)
        await until(lambda: says("n0 cannot take a copy: a copy would fill over 75 %"))
        code, printed = await check(worker, capsys)
        assert code == 1
        assert "n0 lacks 1 image" in printed
        assert "raise push_bytes_max" in printed
        assert "--restore" not in printed
        for _ in range(REPORTS_MIN):
            await reports[0].watch()
        assert lasting.metric("cover_gaps", reason="no_lasting_copy") == 1

    async with agents(tmp_path, 4, **LASTING) as (lasting, worker, *_):  # with the default push_bytes_max
        assert await worker.command("prefetch", "--restore", NAME, "--secret-file", worker.settings.secret_file) == 0
        assert lasting.files("records")
        assert (await check(worker, capsys, NAME))[0] == 0
        assert await says("n0 holds all spare copies")


async def test_push_nodes_overrides_the_lasting_nodes_and_a_single_copy_raises_the_alert(tmp_path, capsys):
    async with agents(tmp_path, 2, keepers=1, push_nodes="n1", **LASTING) as (_, keeper):
        assert (await keeper.push("v1", b"layer")).status == 201
        code, printed = await check(keeper, capsys, NAME)
        assert code == 1
        assert "No lasting node takes pushed images" in printed
        [space] = json.loads((await keeper.send("GET", "/-/api/running")).body)["space"]
        assert space["missing_copies"] == {"n0": 1}, "an image that no workload needs counts too"
        assert keeper.metric("pushed_images_under_replicated") == 1
        await keeper.command("images")
        assert "Only one node keeps pushed images" in capsys.readouterr().out


async def test_a_single_copy_is_enough_on_a_single_machine(tmp_path):
    async with agents(tmp_path) as (agent,):
        assert (await agent.push("v1", b"layer")).status == 201
        assert (agent.metric("pushed_images"), agent.metric("pushed_images_under_replicated")) == (1, 0)


async def test_a_lasting_node_accepts_a_push_that_is_larger_than_its_free_space(tmp_path):
    async with agents(tmp_path, 6, push_bytes_max=100_000, **LASTING) as (lasting, worker, *_):
        assert (await worker.push("v1", bytes(60_000))).status == 201
        await until(lambda: lasting.replica.directory.records)
        [first] = lasting.replica.catalog.images()
        assert (await lasting.push("v2", bytes(50_000))).status == 201
        await until(lambda: len(lasting.replica.reports.placement().keepers(first)) == 3)
