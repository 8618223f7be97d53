"""Commands find the agent's port in the machine's settings file."""

import os
from importlib import import_module
from pathlib import Path

import pytest

from mirror.cli import main, make_parser
from mirror.config.installation.record import Record
from mirror.config.settings import installed


@pytest.fixture
def settings_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    import_module("mirror.commands.every")  # imported first, so that --help keeps the real file's name
    for name in ("SKVALLER_CLIENT_PORT", "SKVALLER_CONFIG"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(installed, "SETTINGS_FILE", tmp_path / "skvaller" / "skvaller.toml")
    return tmp_path / "skvaller" / "skvaller.toml"


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    ["status", "members", "find x", "explain x", "transfers", "herd x", "top", "doctor", "mirroring", "invalidate x"],
)
def test_every_command_asks_the_agent_at_the_port_of_the_settings_file(settings_file: Path, words: str) -> None:
    assert make_parser().parse_args(words.split()).agent == "http://127.0.0.1:29990"
    settings_file.parent.mkdir()
    settings_file.write_text("client_port = 929\n")
    assert make_parser().parse_args(words.split()).agent == "http://127.0.0.1:929"
    assert make_parser().parse_args([*words.split(), "--agent", "http://127.0.0.1:1"]).agent == "http://127.0.0.1:1"


@pytest.mark.parametrize("text", [b"\xef\xbb\xbfclient_port = 929\r\n", b'client_port = "929"', b"client_port=929"])
def test_the_file_is_read_as_the_agent_reads_it(settings_file: Path, text: bytes) -> None:
    settings_file.parent.mkdir()
    settings_file.write_bytes(text)
    assert installed.client_url() == "http://127.0.0.1:929"


@pytest.mark.parametrize("text", [b"\xff", b"client_port", b"["])
def test_an_unreadable_file_is_ignored(settings_file: Path, text: bytes) -> None:
    settings_file.parent.mkdir()
    settings_file.write_bytes(text)
    assert installed.client_url() == "http://127.0.0.1:29990"


def test_an_installed_file_gets_its_mode_whatever_the_umask(settings_file: Path, tmp_path: Path) -> None:
    before = os.umask(0o077)
    try:
        Record(tmp_path / "state" / "installed.json").write(settings_file, "client_port = 929\n")
    finally:
        os.umask(before)
    assert settings_file.parent.stat().st_mode & 0o777 == 0o755
    assert settings_file.stat().st_mode & 0o777 == 0o644


def test_the_help_names_the_settings_file(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["status", "--help"])
    assert "/etc/skvaller/skvaller.toml" in capsys.readouterr().out.replace("\n", " ")
