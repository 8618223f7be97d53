"""`skvaller serve --check`, on a machine that is no node."""

from __future__ import annotations

import pytest

from mirror.cli import main
from mirror.config.settings.settings import load
from mirror.core.options import SettingsError


def test_settings_are_valid_without_the_nodes_files_and_nothing_is_created(tmp_path, capsys, monkeypatch) -> None:
    file = tmp_path / "skvaller.toml"
    file.write_text(f"""
        push = true
        secret_file = "{tmp_path}/secret"
        spool_dir = "{tmp_path}/spool"
        [registries."registry.test"]
        ca_file = "{tmp_path}/ca.pem"
        mirrors = [{{url = "https://cache.test", client_certificate_file = "{tmp_path}/client.pem"}}]
    """)
    monkeypatch.setenv("SKVALLER_UPLOAD_SLOT", "2")
    with pytest.raises(SystemExit, match="0"):
        main(["serve", "--check", "--config", str(file)])
    assert "SKVALLER_UPLOAD_SLOT" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == [file]
    with pytest.raises(SettingsError, match="is not a file"):  # an agent still needs them
        load({}, {}, file)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("upload_slot = 2", "line 1: upload_slot is no setting (did you mean upload_slots?)\n"),
        ("xyz = 2", "`skvaller help serve` lists the settings"),
        ('[registries."registry.test"]\nauthorise = "upstream"', "line 2"),
        ("peer_port = 29990", "ports must differ"),
    ],
)
def test_a_mistake_is_named(tmp_path, capsys, text, message) -> None:
    (tmp_path / "skvaller.toml").write_text(text)
    with pytest.raises(SystemExit, match="2"):
        main(["serve", "--check", "--config", str(tmp_path / "skvaller.toml")])
    assert message in capsys.readouterr().err
