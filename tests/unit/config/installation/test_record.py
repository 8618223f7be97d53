"""`skvaller install` recognizes its files by their content, and replaces or removes no others."""

from pathlib import Path

import pytest

from mirror.config.installation.record import Record
from mirror.config.runtimes.atomic_files import Action, FileTextError, rehearsal


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "skvaller"


def record(root: Path) -> Record:
    return Record(root / "state" / "installed.json")


def test_a_file_of_ours_is_replaced_by_the_next_version_and_removed(root: Path) -> None:
    file = root / "unit"
    assert record(root).write(file, "one").action is Action.CREATED
    assert record(root).write(file, "one").action is Action.UNCHANGED
    assert record(root).write(file, "two").action is Action.CHANGED
    last = record(root)
    assert last.files == [file]
    assert last.remove(file).action is Action.REMOVED
    last.forget()
    assert not file.exists()
    assert not last.path.exists()


def test_a_foreign_or_edited_file_is_neither_replaced_nor_removed(root: Path) -> None:
    root.mkdir()
    theirs, changed = root / "theirs", root / "changed"
    theirs.write_text("theirs")
    made = record(root)
    made.write(changed, "ours")
    changed.write_text("ours, changed")
    for file in (theirs, changed):
        assert made.write(file, "new").failed
        assert made.remove(file).action is Action.LEFT
    assert (theirs.read_text(), changed.read_text()) == ("theirs", "ours, changed")


def test_an_edited_file_is_not_removed_even_after_a_forced_write(root: Path) -> None:
    file, made = root / "settings", record(root)
    made.write(file, "a = 1\n")
    file.write_text("a = 1 # mine\n")
    assert made.write(file, "a = 2 # mine\n", over_changes=True).action is Action.CHANGED
    assert file.read_text() == "a = 2 # mine\n"
    assert made.remove(file).action is Action.LEFT


def test_a_secret_file_is_created_private_and_made_private_again(root: Path) -> None:
    file = root / "secret"
    assert record(root).write(file, "secret", 0o600).action is Action.CREATED
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o644)
    assert record(root).write(file, "secret", 0o600).action is Action.CHANGED
    assert file.stat().st_mode & 0o777 == 0o600


def test_a_link_does_not_replace_an_existing_path(root: Path) -> None:
    made = record(root)
    assert made.link(root / "skvaller", Path("/opt/skvaller/bin/skvaller")).action is Action.CREATED
    assert made.link(root / "skvaller", Path("/opt/skvaller/bin/skvaller")).action is Action.UNCHANGED
    assert made.link(root / "skvaller", Path("/elsewhere")).action is Action.SKIPPED
    assert made.remove(root / "skvaller").action is Action.REMOVED


def test_a_dry_run_writes_nothing(root: Path) -> None:
    with rehearsal():
        dry = record(root)
        assert dry.write(root / "a", "text").action is Action.CREATED
        assert dry.link(root / "b", Path("/c")).action is Action.CREATED
        dry.forget()
    assert not root.exists()


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"files": 1}', '{"files": {"a": 1}}'])
def test_an_invalid_record_is_refused(root: Path, text: str) -> None:
    file = record(root).path
    file.parent.mkdir(parents=True)
    file.write_text(text)
    with pytest.raises(FileTextError, match="move it away"):
        record(root)
