"""The list of images follows its file, and outlasts a file that is missing or broken."""

import os
from dataclasses import replace

import pytest

from mirror.config.settings.settings import Settings
from mirror.prefetch.cover.listed import ListedImages, ListOrigin
from mirror.prefetch.cover.workload_list import WorkloadList

OWN, APP, OLD = (f"registry.test/{name}:1" for name in ("own", "app", "old"))


@pytest.mark.parametrize("damage", [lambda _file: None, lambda file: file.write_text("{"), os.mkdir, os.mkfifo])
async def test_the_last_valid_list_applies_until_the_setting_is_removed(tmp_path, damage):
    file = tmp_path / "workloads.json"
    settings = [Settings(name="node", prefetch_copies_images=(OWN,), prefetch_workloads_file=file)]
    listed = ListedImages(lambda: settings[-1])
    await listed.reload()
    assert (listed.awaits_workloads, listed.problem) == (True, "")

    for earlier in ([], [OLD]):
        file.write_text(WorkloadList.of([APP, OWN], earlier, 0).text(), encoding="utf-8-sig", newline="\r\n")
        await listed.reload()
    file.unlink()
    damage(file)
    await listed.reload()
    assert listed.problem
    assert listed.images == {OWN: ListOrigin.SETTING, APP: ListOrigin.CURRENT, OLD: ListOrigin.EARLIER}

    settings.append(replace(settings[-1], prefetch_workloads_file=None))
    await listed.reload()
    assert (list(listed.images), listed.problem, listed.awaits_workloads) == ([OWN], "", False)
