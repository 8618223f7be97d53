"""The mirror is merged into daemon.json, which is later restored byte for byte unless it was edited."""

import json
from pathlib import Path

import pytest

from mirror.config.installation.daemon_json import add_mirror, added_mirror, remove_mirror
from mirror.config.installation.record import Record
from mirror.config.runtimes.atomic_files import Action

MIRROR = "http://127.0.0.1:29996"
KEY = "registry-mirrors"


@pytest.mark.parametrize("reload", [False, True])
@pytest.mark.parametrize(
    "text", [None, "", '\ufeff{ "debug":true }\r\n', '{"registry-mirrors": ["https://a.test"], "x": "é"}']
)
def test_the_file_is_restored_byte_for_byte(tmp_path: Path, text: str | None, reload: bool) -> None:
    file, path = tmp_path / "docker/daemon.json", tmp_path / "record"
    if text is not None:
        file.parent.mkdir()
        file.write_bytes(text.encode())
    assert not add_mirror(Record(path), file, MIRROR).failed
    assert json.loads(file.read_text())[KEY][0] == MIRROR
    assert add_mirror(Record(path), file, MIRROR).action is Action.UNCHANGED
    if reload:
        remove_mirror(Record(path), keep_key=True)
        assert MIRROR not in json.loads(file.read_text())[KEY]
    remove_mirror(Record(path))
    assert not file.parent.exists() if text is None else file.read_bytes() == text.encode()
    assert not added_mirror(Record(path))


def test_removing_the_mirror_keeps_later_edits(tmp_path: Path) -> None:
    file, record = tmp_path / "daemon.json", Record(tmp_path / "record")
    add_mirror(record, file, MIRROR)
    file.write_text(json.dumps({KEY: [f"{MIRROR}/"], "debug": True}))
    remove_mirror(record)
    assert json.loads(file.read_text()) == {"debug": True}


def test_a_mirror_that_the_operator_listed_stays(tmp_path: Path) -> None:
    file, record = tmp_path / "daemon.json", Record(tmp_path / "record")
    file.write_text(json.dumps({KEY: [MIRROR]}))
    assert add_mirror(record, file, MIRROR).action is Action.UNCHANGED
    assert remove_mirror(record) is None


@pytest.mark.parametrize("text", ['{"debug": true,}', "[]", '{"registry-mirrors": "https://a.test"}'])
def test_a_broken_file_is_not_changed(tmp_path: Path, text: str) -> None:
    file = tmp_path / "daemon.json"
    file.write_text(text)
    assert add_mirror(Record(tmp_path / "record"), file, MIRROR).failed
    assert file.read_text() == text
