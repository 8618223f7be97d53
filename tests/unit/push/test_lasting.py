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
        lasting.replica.directory.blobs.bytes_max = 8000
        await lasting.replica.handover.drain(undo=True)
        await until(lambda: says("n0 cannot take a copy: its own copies and more important images leave too little"))
        code, printed = await check(worker, capsys)
        assert code == 1
        assert "n0 lacks 1 image" in printed
        assert "raise push_bytes_max" in printed
        assert "--restore" not in printed
        for _ in range(REPORTS_MIN):
            await reports[0].watch()
        assert lasting.metric("cover_gaps", reason="no_lasting_copy") == 1
        await until(lambda: lasting.metric("pushed_space_used_ratio") == 1)

    async with agents(tmp_path, 4, **LASTING) as (lasting, worker, *_):  # with the default push_bytes_max
        assert await worker.command("prefetch", "--restore", NAME, "--secret-file", worker.settings.secret_file) == 0
        await until(lambda: says("n0 holds all spare copies"))
        assert lasting.files("records") or lasting.files("extra")
        assert (await check(worker, capsys, NAME))[0] == 0


async def test_push_nodes_overrides_the_lasting_nodes_and_a_single_copy_raises_the_alert(tmp_path, capsys):
    async with agents(tmp_path, 2, keepers=1, push_nodes="n1", **LASTING) as (_, keeper):
        assert (await keeper.push("v1", b"layer")).status == 201
        code, printed = await check(keeper, capsys, NAME)
        assert code == 1
        assert "No permanent node takes pushed images" in printed
        [space] = json.loads((await keeper.send("GET", "/-/api/running")).body)["space"]
        assert space["missing_copies"] == {"n0": 1}, "an image that no workload needs counts too"
        assert keeper.metric("pushed_images_under_replicated") == 1
        await keeper.command("images")
        assert "Only one node keeps pushed images" in capsys.readouterr().out


async def test_a_single_copy_is_enough_on_a_single_machine(tmp_path):
    async with agents(tmp_path) as (agent,):
        assert (await agent.push("v1", b"layer")).status == 201
        assert (agent.metric("pushed_images"), agent.metric("pushed_images_under_replicated")) == (1, 0)


async def push_beside(lasting, worker, *sizes):
    """Push v1, v2 and so on, so that the lasting node is chosen for none."""
    await lasting.replica.handover.drain()
    await until(lambda: "n0" not in worker.replica.catalog.accepting)
    for number, size in enumerate(sizes, 1):
        assert (await worker.push(f"v{number}", bytes([number]) * size)).status == 201
    placement = lasting.replica.reports.placement
    await until(lambda: [len(placement().keepers(each)) for each in placement().catalog.images()] == [3] * len(sizes))
    lasting.replica.directory.blobs.bytes_max = 100_000
    await lasting.replica.handover.drain(undo=True)


async def test_a_lasting_node_accepts_a_push_that_is_larger_than_its_free_space(tmp_path, capsys):
    async with agents(tmp_path, 4, **LASTING) as (lasting, worker, *_):
        await push_beside(lasting, worker, 60_000)
        await until(lambda: lasting.replica.directory.extra)
        await lasting.command("images")
        assert "3 of 3 +1" in capsys.readouterr().out
        assert (await lasting.push("large", bytes(90_000))).status == 201
        assert (await worker.images())[NAME]["holders"] == ["n1", "n2", "n3"]


async def test_the_warning_precedes_a_shortage_and_the_check_counts_the_images_that_are_left_out(tmp_path, capsys):
    async def report():
        return (await check(worker, capsys))[1]

    async def holds_all():
        return "n0 holds all spare copies" in await report()

    async with agents(tmp_path, 4, prefetch_copies_images=f"localhost:29990/{NAME}", **LASTING) as (
        lasting,
        worker,
        *_,
    ):
        await push_beside(lasting, worker, 82_000, 30_000)
        await until(lambda: lasting.metric("pushed_space_used_ratio") == 0.82)
        assert list(map(str, lasting.replica.directory.extra)) == [NAME]
        assert json.loads((await lasting.send("GET", "/-/api/pushed")).body)["used_percent"]["n0"] == 82
        await until(holds_all)
        assert "do not fit on every permanent node: 1. To keep them, run `skvaller drain`" in await report()
