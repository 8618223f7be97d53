"""What `skvaller install` made is known by its text, and nothing else is replaced or removed."""

from __future__ import annotations

from pathlib import Path

import pytest

from mirror.config.installation.record import Record
from mirror.config.runtimes.atomic_files import Action, FileTextError, rehearsal


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path / "skvaller"


def record(place: Path) -> Record:
    return Record(place / "state" / "installed.json")


def test_a_file_of_ours_is_replaced_by_the_next_version_and_removed(place: Path) -> None:
    file = place / "unit"
    assert record(place).write(file, "one").action is Action.CREATED
    assert record(place).write(file, "one").action is Action.UNCHANGED
    assert record(place).write(file, "two").action is Action.CHANGED
    last = record(place)
    assert last.files == [file]
    assert last.remove(file).action is Action.REMOVED
    last.forget()
    assert not file.exists()
    assert not last.path.exists()


def test_what_somebody_else_wrote_is_neither_replaced_nor_removed(place: Path) -> None:
    place.mkdir()
    theirs, changed = place / "theirs", place / "changed"
    theirs.write_text("theirs")
    made = record(place)
    made.write(changed, "ours")
    changed.write_text("ours, changed")
    for file in (theirs, changed):
        assert made.write(file, "new").failed
        assert made.remove(file).action is Action.LEFT
    assert (theirs.read_text(), changed.read_text()) == ("theirs", "ours, changed")


def test_an_edited_file_stays_its_editors_after_another_change(place: Path) -> None:
    file, made = place / "settings", record(place)
    made.write(file, "a = 1\n")
    file.write_text("a = 1 # mine\n")
    assert made.write(file, "a = 2 # mine\n", over_changes=True).action is Action.CHANGED
    assert file.read_text() == "a = 2 # mine\n"
    assert made.remove(file).action is Action.LEFT


def test_a_secret_is_closed_to_others_from_the_start_and_again(place: Path) -> None:
    file = place / "secret"
    assert record(place).write(file, "secret", 0o600).action is Action.CREATED
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o644)
    assert record(place).write(file, "secret", 0o600).action is Action.CHANGED
    assert file.stat().st_mode & 0o777 == 0o600


def test_a_link_takes_no_place_that_is_taken(place: Path) -> None:
    made = record(place)
    assert made.link(place / "skvaller", Path("/opt/skvaller/bin/skvaller")).action is Action.CREATED
    assert made.link(place / "skvaller", Path("/opt/skvaller/bin/skvaller")).action is Action.UNCHANGED
    assert made.link(place / "skvaller", Path("/elsewhere")).action is Action.SKIPPED
    assert made.remove(place / "skvaller").action is Action.REMOVED


def test_a_dry_run_writes_nothing(place: Path) -> None:
    with rehearsal():
        dry = record(place)
        assert dry.write(place / "a", "text").action is Action.CREATED
        assert dry.link(place / "b", Path("/c")).action is Action.CREATED
        dry.forget()
    assert not place.exists()


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"files": 1}', '{"files": {"a": 1}}'])
def test_a_record_that_is_none_is_refused(place: Path, text: str) -> None:
    file = record(place).path
    file.parent.mkdir(parents=True)
    file.write_text(text)
    with pytest.raises(FileTextError, match="move it away"):
        record(place)
