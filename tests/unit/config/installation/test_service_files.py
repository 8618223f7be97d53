"""Files that the service cannot read. `tests/integration/install/test_install.py` compares with a real service."""

from dataclasses import fields
from pathlib import Path

import pytest

from mirror.config.installation import host, service_files
from mirror.config.installation.service_files import WRITTEN, NamedFile, advice, named_files, why_unreadable
from mirror.config.settings.registry_table import without_files
from mirror.config.settings.settings import Settings, load
from mirror.core.options import read_path

PROGRAM = Path("skvaller")


@pytest.fixture
def etc(tmp_path, monkeypatch):
    monkeypatch.setattr(service_files, "SETTINGS_FILE", tmp_path / "skvaller.toml")
    return tmp_path


def test_every_setting_with_a_path_to_read_is_checked() -> None:
    paths = {each.name: Path("/root", each.name) for each in fields(Settings) if each.metadata["parse"] is read_path}
    assert {file.setting for file in named_files(Settings(**paths))} == paths.keys() - WRITTEN
    assert named_files(Settings()) == []


def test_paths_inside_other_values_are_checked() -> None:
    text = """
        registries_dir = "/etc/certs.d:/root/certs.d"
        prefetch_provider = "KEY=value /root/provider get"
        [registries."registry.test"]
        ca_file = "/root/ca.pem"
        client_certificate_file = "/root/client.pem"
        client_key_file = "/root/client.key"
    """
    with without_files():
        files = named_files(load({}, {}, Path("skvaller.toml"), text))
    hidden = [file.path.name for file in files if why_unreadable(file.path)]
    assert hidden == ["certs.d", "provider", "ca.pem", "client.pem", "client.key"]


def test_a_link_does_not_make_a_hidden_file_visible(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(host, "HIDDEN", (tmp_path / "home",))
    (tmp_path / "link").symlink_to(tmp_path / "home/config.json")
    assert why_unreadable(tmp_path / "link") == f"it does not see files below {tmp_path}/home"


def test_copies_are_private_and_overwrite_nothing_and_the_other_flags_stay(etc) -> None:
    (etc / "a.json").touch()
    files = [NamedFile("registry_auth_file", Path("/root/a.json")), NamedFile("job_auth_file", Path("/home/$x/a.json"))]
    flags = {"reload_docker": True, "registry_auth_file": "/root/a.json"}
    assert advice(files, PROGRAM, flags).splitlines()[-3:] == [
        f"  install -D --mode 600 /root/a.json {etc}/a-2.json",
        f"  install -D --mode 600 '/home/$x/a.json' {etc}/a-3.json",
        f"  skvaller install --reload-docker --registry-auth-file {etc}/a-2.json --job-auth-file {etc}/a-3.json",
    ]


def test_the_advice_repeats_no_secret_and_copies_no_socket(etc) -> None:
    files = [NamedFile("prefetch_provider", Path("/root/provider")), NamedFile("docker_socket", Path("/run/user/1/s"))]
    flags = {"seeds": "http://me:hunter2@seeds.test/", "prefetch_provider": "KEY=hunter2 /root/provider"}
    text = advice(files, PROGRAM, flags)
    assert "hunter2" not in text
    assert [line for line in text.splitlines() if "--mode" in line] == [
        f"  install -D --mode 700 /root/provider {etc}/provider"
    ]
