"""`skvaller serve --check`, on a machine that does not have the node's files."""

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
        ("upload_slot = 2", "line 1: unknown setting upload_slot (did you mean upload_slots?)\n"),
        ('logLevel = "debug"', "line 1: unknown setting logLevel (did you mean log_level?)\n"),
        ("PUSH = true", "unknown setting PUSH (did you mean push?)\n"),
        ("[prefetch]\nrollouts = true", "unknown setting prefetch (did you mean prefetch_rollouts, outside a table?)"),
        ('authorize = "upstream"', "unknown setting authorize; it belongs in a table such as [registries."),
        ("xyz = 2", "`skvaller help serve` lists the settings"),
        (
            '[registries."registry.test"]\nauthorise = "upstream"',
            'line 2: unknown setting authorise in [registries."registry.test"] (did you mean authorize?)\n',
        ),
        (
            '[registries."registry.test"]\nmirrors = [{uri = "http://cache.test"}]',
            "line 2: unknown setting uri in mirrors (did you mean url?)\n",
        ),
        ("peer_port = 29990", "ports must differ"),
    ],
)
def test_a_mistake_is_named(tmp_path, capsys, text, message) -> None:
    (tmp_path / "skvaller.toml").write_text(text)
    with pytest.raises(SystemExit, match="2"):
        main(["serve", "--check", "--config", str(tmp_path / "skvaller.toml")])
    assert message in capsys.readouterr().err


def test_an_unknown_registry_setting_in_a_flag_is_named() -> None:
    with pytest.raises(SettingsError, match=r"^flag --registries: unknown setting cafile in .*did you mean ca_file"):
        load({"registries": "registry.test=https://registry.test,cafile=/ca.pem"}, {}, None)


@pytest.mark.parametrize(
    "name",
    [
        "layout_bytes_max",
        "containerd_pin_bytes_max",
        "push_bytes_max",
        "spool_bytes_max",
        "disk_free_min",
        "upload_rate",
    ],
)
@pytest.mark.parametrize(("value", "warns"), [("500", True), ("0", False), ("500M", False)])
def test_a_size_without_its_unit_causes_a_warning(capsys, name, value, warns) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["serve", "--check", f"--{name.replace('_', '-')}", value])
    assert (f"warning: {name} is only 500 bytes" in capsys.readouterr().err) == warns


def test_a_file_that_systemd_hides_is_named_by_the_check_and_by_the_agent(capsys) -> None:
    registries = "a.test=https://a.test,ca_file=/root/no-such-ca.pem"
    with pytest.raises(SystemExit, match="0"):
        main(["serve", "--check", "--registries", registries])
    assert "the service cannot read /root/no-such-ca.pem" in capsys.readouterr().err
    with pytest.raises(SettingsError, match="the service cannot read it"):
        load({"registries": registries}, {}, None)


@pytest.mark.parametrize("line", ['peer_key = "{}"', "peer_key = {}", 'registries."a.test".client_key_file = "{}"'])
def test_a_pasted_key_is_refused_and_not_repeated(tmp_path, capsys, line) -> None:
    (file := tmp_path / "skvaller.toml").write_text(line.format("LS0tLS1CRUdJTiBQUklWQVRFsecret"))
    with pytest.raises(SystemExit, match="2"):
        main(["serve", "--check", "--config", str(file)])
    message = capsys.readouterr().err
    assert line.split()[0] in message
    assert "secret" not in message
