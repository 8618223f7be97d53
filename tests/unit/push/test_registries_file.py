"""Agents list the registries that have pushed images, so that the runtime never falls back for a pattern's names."""

import asyncio
from unittest.mock import Mock

import pytest

from mirror.core.line_files import write_lines
from mirror.core.oci import Digest, Repository, Tag
from mirror.push.catalog import Catalog, Name, Record
from mirror.push.registries_file import keep_registries, read_registries, registries_file
from tests.unit.push.agents import agents
from tests.waiting import until


@pytest.mark.slow
async def test_a_registry_is_listed_from_its_first_push_until_the_setting_no_longer_covers_it(tmp_path):
    epoch = tmp_path / "epoch"
    file = registries_file(epoch)
    async with agents(tmp_path, epoch_file=epoch, push_registries="*.one.test,*.two.test") as (agent,):
        for registry in ("eu.one.test", "us.two.test"):
            assert (await agent.push("v1", b"a layer", repository=f"/v2/{registry}/app")).status == 201
        await until(lambda: read_registries(file) == ["eu.one.test", "us.two.test"])
    file.write_text(f"{file.read_text()}\0\0\n../..\nold.two.test\n")
    async with agents(tmp_path, epoch_file=epoch, push_registries="*.two.test"):
        await until(lambda: file.read_text() == "old.two.test\nus.two.test\n")


@pytest.mark.slow
async def test_a_full_disk_is_logged_once_and_the_list_follows_when_there_is_free_space(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("mirror.push.registries_file.write_lines", write := Mock(wraps=write_lines))
    file, catalog = tmp_path / "registries", Catalog()
    file.write_text("old.test\n")
    (full := tmp_path / "registries.new").symlink_to("/dev/full")
    catalog.remember(Record(Name(Repository("new.test", "app"), Tag("v1")), Digest.of(b"")))
    task = asyncio.create_task(keep_registries(file, catalog, {"old.test", "new.test"}))
    try:
        await until(lambda: write.call_count >= 3)  # two attempts have failed
        assert "No space left on device; the runtime may fall back for new.test" in caplog.text
        assert read_registries(file) == ["old.test"]
        full.unlink()
        await until(lambda: read_registries(file) == ["new.test", "old.test"])
    finally:
        task.cancel()
    assert len(caplog.records) == 1
