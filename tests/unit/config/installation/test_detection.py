"""`install` detects its settings again on every run, and keeps those that the operator set."""

from __future__ import annotations

from pathlib import Path

import pytest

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


def install(text: str, machine: Machine, record: Record, *flags: str) -> str:
    text, note = with_detected(text, machine, record, flags)
    record.remember(NOTE, note)
    return text


def test_the_detected_store_follows_dockers_image_store(record: Record) -> None:
    text = install("", CLASSIC, record)
    assert settings_in(text) == {
        "docker_socket": "/run/docker.sock",
        "store": "oci-layout",
        "registry_ports": ["docker.io=29996"],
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
    text = install('registry_ports = ["quay.io=29996"]\n', CLASSIC, record)
    assert settings_in(text)["registry_ports"] == ["quay.io=29996", "docker.io=29997"]


def test_settings_that_version_0_1_detected_are_detected_again(record: Record, tmp_path: Path) -> None:
    text = 'address = "192.0.2.7"\nsecret_file = "/s"\nstore = "containerd"\n'
    record.write(tmp_path / "skvaller.toml", text)
    found = settings_in(install(text, CLASSIC, record))
    assert (found["address"], found["store"]) == ("auto", "oci-layout")
