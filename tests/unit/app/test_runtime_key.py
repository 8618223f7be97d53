"""A starting agent gives the runtimes its certificate if they expect another, and makes a key only then."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from mirror.app.runtime_key import restore_trust
from mirror.config.runtimes import podman_certificate, stale_certificates
from mirror.config.runtimes.agent_key import ServedKey, provide_key
from mirror.config.runtimes.atomic_files import Action
from mirror.config.runtimes.containerd import ConfigureOptions, configure
from mirror.config.runtimes.hosts_toml import certificate_of
from mirror.config.runtimes.stale_certificates import renew_certificates
from mirror.core.key_pair import KeyPair
from tests.support.quick_keys import quick_pair

EARLIER = quick_pair().certificate
ADDRESS = "127.0.0.1:29990"


class Machine:
    def __init__(self, path):
        self.key_file = path / "state" / "epoch.tls"
        self.hosts_file = path / "certs.d" / "_default" / "hosts.toml"
        self.places = path / "certs.d", path / "podman" / "registries.conf"

    def configure(self, runtime, certificate=EARLIER):
        if runtime == "podman":
            podman_certificate.trust(self.places[1], [ADDRESS], certificate)
        else:
            configure(ConfigureOptions(self.places[0], certificate=certificate))

    def expected_by(self, runtime):
        if runtime == "podman":
            return podman_certificate.trusted(self.places[1])[ADDRESS]
        return certificate_of(self.hosts_file.read_text())

    def start_agent(self, *, port=29990, encrypt=True):
        key = ServedKey(self.key_file, encrypt=encrypt)
        hosts, podman = self.places
        restore_trust(SimpleNamespace(client_ports=[port], registries_dir=hosts, registries_conf=podman), key)
        return key


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.setattr(KeyPair, "generate", quick_pair)
    return Machine(tmp_path)


@pytest.mark.parametrize("runtime", ["containerd", "podman"])
def test_a_runtime_gets_the_certificate_of_a_key_that_replaces_a_lost_one(machine, runtime):
    machine.configure(runtime)
    assert machine.start_agent().certificate() == machine.expected_by(runtime) != EARLIER


def test_only_a_file_with_another_certificate_is_changed(machine):
    machine.configure("containerd")
    current = quick_pair().certificate
    changes = [change for _ in range(2) for change in renew_certificates(*machine.places, [29990], lambda: current)]
    assert [(each.path, each.action) for each in changes] == [(machine.hosts_file, Action.CHANGED)]


@pytest.mark.parametrize(
    ("certificate", "options"),
    [("", {}), (EARLIER, {"port": 28000}), (EARLIER, {"encrypt": False})],
    ids=["the runtime uses plain HTTP", "it expects another agent", "encrypt is off"],
)
def test_no_key_is_made_if(machine, certificate, options):
    machine.configure("containerd", certificate)
    machine.start_agent(**options)
    assert (machine.key_file.exists(), machine.expected_by("containerd")) == (False, certificate)


def test_an_agent_without_a_place_for_a_key_leaves_the_runtimes_files_alone(machine):
    machine.configure("containerd")
    machine.key_file = None
    machine.start_agent()
    assert machine.expected_by("containerd") == EARLIER


def test_an_agent_that_no_client_has_asked_yet_can_restore_its_key(machine):
    pair = provide_key(machine.key_file)
    key = machine.start_agent()
    machine.key_file.unlink()
    assert key.provide() == pair.certificate


@pytest.mark.parametrize("reads", [0, 1])
def test_a_file_that_is_removed_meanwhile_is_skipped(machine, monkeypatch, reads):
    machine.configure("containerd")
    texts = [machine.hosts_file.read_text()] * reads
    monkeypatch.setattr(stale_certificates, "read", Mock(side_effect=[*texts, None]))
    assert renew_certificates(*machine.places, [29990], lambda: "another") == []


def test_a_file_that_is_no_longer_toml_is_left_alone(machine):
    machine.configure("containerd")
    machine.hosts_file.write_text(machine.hosts_file.read_text() + "[damaged")
    machine.start_agent()
    assert machine.expected_by("containerd") == EARLIER
