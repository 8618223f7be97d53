"""Removing the drop-in never leaves containerd with an import of a missing file."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from mirror.config.runtimes.atomic_files import Action
from mirror.config.runtimes.containerd_config import load
from mirror.config.runtimes.containerd_drop_in import NAME, disable, enable
from tests.unit.config.runtimes.file_trees import put, tree

VERSION = (2, 1)


@pytest.mark.parametrize("deleted", [r"# <<<.*\n", r"#.*\n"], ids=["one marker", "both markers"])
def test_the_drop_in_stays_until_its_import_is_removed(tmp_path: Path, deleted: str) -> None:
    file = put(tmp_path, "config.toml", "version = 2\n")
    before = tree(tmp_path)
    enable(file, load(file, VERSION), VERSION, tmp_path / "certs.d")
    file.write_text(re.sub(deleted, "", file.read_text()))
    assert [change.action for change in disable(file)] == [Action.FAILED, Action.LEFT]
    assert [path for path, _ in load(file, VERSION)] == [file, tmp_path / NAME]
    file.write_text("version = 2\n")
    assert [change.action for change in disable(file)] == [Action.REMOVED]
    assert tree(tmp_path) == before


def test_a_pattern_or_a_comment_does_not_keep_the_drop_in(tmp_path: Path) -> None:
    file = put(tmp_path, "config.toml", f'version = 2\nimports = ["conf.d/*.toml"]  # such as {NAME}\n')
    before = tree(tmp_path)
    enable(file, load(file, VERSION), VERSION, tmp_path / "certs.d")
    assert [change.action for change in disable(file)] == [Action.REMOVED]
    assert tree(tmp_path) == before
