"""`install` detects its settings again on every run, and keeps those that the operator set."""

from pathlib import Path

import pytest

from mirror.config.installation import detection
from mirror.config.installation.daemon_json import add_mirror
from mirror.config.installation.detection import NOTE, Machine, with_detected
from mirror.config.installation.record import Record
from mirror.config.installation.settings_text import settings_in
from mirror.config.runtimes.docker_engine import Engine

SOCKET = Path("/run/docker/containerd/containerd.sock")
CLASSIC = Machine(docker=Engine("28.5.2", containerd_store=False))
MODERN = Machine(docker=Engine("28.5.2", containerd_store=True, containerd_socket=SOCKET))


@pytest.fixture
def record(tmp_path: Path) -> Record:
    return Record(tmp_path / "record")


def install(text: str, machine: Machine, record: Record, *flags: str, reloads_docker: bool = True) -> str:
    text, note = with_detected(text, machine, record, flags, reloads_docker=reloads_docker)
    record.remember(NOTE, note)
    return text


def test_the_detected_store_follows_dockers_image_store(record: Record) -> None:
    text = install("", CLASSIC, record)
    assert settings_in(text) == {
        "docker_socket": "/run/docker.sock",
        "store": "oci-layout",
        "registry_ports": ["docker.io=996"],
    }
    text = install(text, MODERN, record)
    found = settings_in(text)
    assert (found["store"], found["containerd_socket"]) == ("containerd", str(SOCKET))
    assert "moby" in found["containerd_namespaces"]
    assert install(text, MODERN, record) == text


def test_settings_that_the_operator_edited_or_passed_as_flags_are_kept(record: Record) -> None:
    text = install("", MODERN, record).replace('"k8s.io", ', "")
    text = install(text, MODERN, record, "store")
    found = settings_in(install(text, CLASSIC, record))
    assert (found["store"], found["containerd_namespaces"]) == ("containerd", ["default", "moby"])


def test_docker_hub_gets_a_port_that_is_free(record: Record) -> None:
    text = install('registry_ports = ["quay.io=996"]\n', CLASSIC, record)
    assert settings_in(text)["registry_ports"] == ["quay.io=996", "docker.io=997"]


def test_settings_that_version_0_1_detected_are_detected_again(record: Record, tmp_path: Path) -> None:
    text = 'address = "192.0.2.7"\nsecret_file = "/s"\nstore = "containerd"\n'
    record.write(tmp_path / "skvaller.toml", text)
    found = settings_in(install(text, CLASSIC, record))
    assert (found["address"], found["store"]) == ("auto", "oci-layout")


@pytest.mark.parametrize("obstacle", ["", "no reload", "a flag", "the operator's entry", "podman"])
def test_dockers_port_moves_below_1024_only_if_all_that_names_it_moves_too(record, tmp_path, monkeypatch, obstacle):
    daemon_json = tmp_path / "daemon.json"
    if obstacle == "the operator's entry":
        daemon_json.write_text('{"registry-mirrors": ["http://127.0.0.1:29996"]}')
    add_mirror(record, daemon_json, "http://127.0.0.1:29996")
    monkeypatch.setattr(detection, "drop_in", lambda _: tmp_path / "podman.conf")
    (tmp_path / "podman.conf").write_text(f'location = "127.0.0.1:{29996 if obstacle == "podman" else 29997}"')
    flags = ["registry_ports"] if obstacle == "a flag" else []
    before = 'registry_ports = ["quay.io=29997", "docker.io=29996"]\n'
    text = install(before, CLASSIC, record, *flags, reloads_docker=obstacle != "no reload")
    assert settings_in(text)["registry_ports"] == ["quay.io=29997", f"docker.io={29996 if obstacle else 996}"]
