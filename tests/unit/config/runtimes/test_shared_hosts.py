"""Nodes that mount one directory as their certs.d each keep their certificate in its files."""

import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor

import pytest

from mirror.config.runtimes import containerd, shared_hosts
from mirror.config.runtimes.atomic_files import Action
from mirror.config.runtimes.containerd import ConfigureOptions, cleanup, configure
from mirror.config.runtimes.hosts_toml import certificate_of
from mirror.config.runtimes.stale_certificates import renew_certificates

A, B, C = (f"-----BEGIN CERTIFICATE-----\n{each}\n-----END CERTIFICATE-----\n" for each in "ABC")


class Shared:
    """A directory, which each thread edits as a node of its own."""

    def __init__(self, root):
        self.root = root
        self.file = root / "_default" / "hosts.toml"
        self.current = threading.local()

    def configure(self, node, certificate, **options):
        self.current.node = node
        return {each.action for each in configure(ConfigureOptions(self.root, certificate=certificate, **options))}

    def cleanup(self, node):
        self.current.node = node
        cleanup(self.root)

    def trusted(self):
        text = self.file.read_text()
        assert tomllib.loads(text)["host"]["https://127.0.0.1:29990"]["ca"] == "hosts.toml"
        return certificate_of(text)


@pytest.fixture
def shared(tmp_path, monkeypatch):
    shared = Shared(tmp_path)
    monkeypatch.setattr(shared_hosts, "this_node", lambda: shared.current.node)
    monkeypatch.setattr(containerd, "READING_S", 0)
    shared.configure("boot/1", A)
    shared.configure("boot/2", B)
    return shared


@pytest.mark.parametrize("certificate", [A, None])
def test_a_second_run_keeps_the_certificates_of_all_nodes(shared, certificate):
    assert shared.configure("boot/1", certificate) == {Action.UNCHANGED}
    assert shared.trusted() == A + B


def test_a_new_key_replaces_only_that_nodes_certificate(shared):
    shared.configure("boot/1", C)
    assert shared.trusted() == C + B


@pytest.mark.parametrize(("node", "trusted"), [("boot/1", C + B), ("boot/3", A + B + C)])
def test_a_starting_agent_keeps_the_certificates_of_other_nodes(shared, node, trusted):
    shared.current.node = node
    renew_certificates(shared.root, shared.root / "registries.conf", [29990], lambda: C)
    assert shared.trusted() == trusted


def test_a_node_that_restarts_in_a_new_namespace_is_listed_once(shared):
    shared.configure("boot/3", A)
    assert shared.trusted() == B + A


@pytest.mark.parametrize("node", ["another-boot/1", ""])
def test_a_copy_of_the_file_makes_no_other_machine_trust_its_keys(shared, node):
    shared.configure(node, C)
    assert shared.trusted() == C


def test_a_certificate_without_a_node_is_replaced(shared):
    shared.configure("", A)
    shared.configure("boot/2", B)
    assert shared.trusted() == B


def test_the_oldest_certificate_goes_at_the_limit(shared, monkeypatch):
    monkeypatch.setattr(shared_hosts, "NODES_MAX", 2)
    shared.configure("boot/3", C)
    assert shared.trusted() == B + C


@pytest.mark.parametrize("last", ["boot/1", "boot/2"])
@pytest.mark.parametrize("keeps_named", [False, True])
def test_a_stopping_node_leaves_the_block_to_the_others_until_the_next_cleanup(shared, keeps_named, last):
    if keeps_named:
        shared.configure("boot/1", A, only_named=True, registries={"corp.test": None})
    else:
        shared.cleanup("boot/1")
    assert shared.trusted() == B
    shared.cleanup(last)
    assert not any(shared.root.iterdir())


def test_nodes_that_configure_at_once_lose_no_certificate(shared):
    certificates = {f"boot/{number}": C.replace("\nC\n", f"\nC{number}\n") for number in range(3, 9)}
    with ThreadPoolExecutor(len(certificates)) as pool:
        assert list(pool.map(shared.configure, certificates, certificates.values())) == 6 * [{Action.CHANGED}]
    assert all(each in shared.trusted() for each in certificates.values())


def test_a_user_who_locks_the_directory_only_delays_the_edit(shared, monkeypatch):
    with shared_hosts.locked(shared.root):
        monkeypatch.setattr(shared_hosts, "LOCK_WAIT_S_MAX", 0.05)
        shared.configure("boot/3", C)
    assert shared.trusted() == A + B + C
