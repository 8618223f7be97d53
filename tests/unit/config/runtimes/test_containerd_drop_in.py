"""Writing, upgrading and removing the drop-in never leaves containerd with files that it rejects."""

import re
from pathlib import Path

import pytest

from mirror.config.runtimes.atomic_files import Action
from mirror.config.runtimes.containerd_config import IMAGES, OLDER, load
from mirror.config.runtimes.containerd_drop_in import NAME, disable, enable
from tests.unit.config.runtimes.file_trees import put, tree

VERSION = (2, 1)
CERTS = Path("/etc/containerd/certs.d")
IMPORTS = 'imports = ["conf.d/*.toml"]\n'


@pytest.mark.parametrize("deleted", [r"# <<<.*\n", r"#.*\n"], ids=["one marker", "both markers"])
def test_the_drop_in_stays_until_its_import_is_removed(tmp_path: Path, deleted: str) -> None:
    file = put(tmp_path, "config.toml", "version = 2\n")
    before = tree(tmp_path)
    enable(file, load(file, VERSION), VERSION, tmp_path / "certs.d", objection=lambda: "")
    file.write_text(re.sub(deleted, "", file.read_text()))
    assert [change.action for change in disable(file)] == [Action.FAILED, Action.LEFT]
    assert [path for path, _ in load(file, VERSION)] == [file, tmp_path / NAME]
    file.write_text("version = 2\n")
    assert [change.action for change in disable(file)] == [Action.REMOVED]
    assert tree(tmp_path) == before


def test_a_pattern_or_a_comment_does_not_keep_the_drop_in(tmp_path: Path) -> None:
    file = put(tmp_path, "config.toml", f'version = 2\nimports = ["conf.d/*.toml"]  # such as {NAME}\n')
    before = tree(tmp_path)
    enable(file, load(file, VERSION), VERSION, tmp_path / "certs.d", objection=lambda: "")
    assert [change.action for change in disable(file)] == [Action.REMOVED]
    assert tree(tmp_path) == before


def as_released(root: Path, main: str, gpu: str) -> Path:
    """Write the files that `configure --enable` of 0.12.0 left for containerd 2 and a main file of version 2."""
    made = "# Made by `skvaller configure --enable`, made-directories=0.\n"
    put(root, NAME, f'{made}version = 2\n[plugins."{OLDER}"]\n  registry = {{config_path = "{CERTS}"}}\n')
    put(root, "conf.d/99-gpu.toml", gpu)
    return put(root, "config.toml", f"{IMPORTS}{main}")


@pytest.mark.parametrize(
    ("main", "gpu", "version", "declared", "table"),
    [
        (2, 2, VERSION, 2, OLDER),
        (2, 3, VERSION, 2, OLDER),  # without the line, containerd would ignore the main file's settings
        (3, 3, VERSION, None, IMAGES),  # the operator has migrated the main file
        (2, 3, (2, 4), 2, OLDER),  # also the guess if containerd cannot be asked
    ],
)
def test_a_released_drop_in_keeps_its_version_as_long_as_the_main_file_has_it(
    tmp_path: Path, main: int, gpu: int, version, declared: int | None, table: str
) -> None:
    file = as_released(tmp_path, f"version = {main}\n", f"version = {gpu}\n")
    assert not any(change.failed for change in enable(file, load(file, version), version, CERTS, objection=lambda: ""))
    drop_in = dict(load(file, version))[tmp_path / NAME]
    assert (drop_in.get("version"), [*drop_in["plugins"]]) == (declared, [table])
    assert {change.action for change in enable(file, load(file, version), version, CERTS, objection=lambda: "")} == {
        Action.UNCHANGED
    }
    assert [change.action for change in disable(file)] == [Action.REMOVED]


@pytest.mark.parametrize("objection", ["", "it is invalid"])
def test_a_main_file_that_is_a_link_stays_one(tmp_path: Path, objection: str) -> None:
    (file := tmp_path / "config.toml").symlink_to(real := put(tmp_path, "real.toml", "version = 2\n"))
    enable(file, load(file, VERSION), VERSION, CERTS, lambda: objection)
    assert (file.is_symlink(), NAME in real.read_text()) == (True, not objection)


@pytest.mark.parametrize("version", [(1, 6, 20), VERSION])
@pytest.mark.parametrize("start", ["no file", "a file", "a released drop-in"])
def test_all_files_are_restored_if_containerd_objects(tmp_path: Path, start: str, version) -> None:
    file = tmp_path / "config.toml"
    if start == "a file":
        file.write_text("version = 2")
    elif start == "a released drop-in":
        as_released(tmp_path, "version = 3\n" if version == VERSION else "version = 2\n", "")
        file.write_text(file.read_text().replace("conf.d", f"{tmp_path}/conf.d"))
    before, seen = tree(tmp_path), []

    def objection() -> str:
        seen.append(tree(tmp_path))
        return "it is invalid"

    [change] = enable(file, load(file, version) if file.exists() else [], version, CERTS, objection)
    assert change.failed
    assert change.detail.startswith("it is invalid")
    assert tree(tmp_path) == before != seen[0]
