"""The steps by which the agent's key and podman's copy of its certificate are written, read and removed."""

import fcntl
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from mirror.config.runtimes import agent_key, podman_certificate
from mirror.config.runtimes.agent_key import ServedKey, provide_key, read_key, remove_key
from mirror.config.runtimes.atomic_files import Action, rehearsal
from mirror.core.key_pair import KeyPair
from tests.support.quick_keys import quick_pair

ADDRESS = "127.0.0.1:29996"


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(KeyPair, "generate", quick_pair)
    return tmp_path / "state" / "epoch.tls"


def test_a_dry_run_shows_the_present_key_or_else_a_new_one(file):
    with rehearsal():
        assert provide_key(file).certificate
    pair = provide_key(file)
    with rehearsal():
        assert provide_key(file) == pair


def test_no_other_command_can_make_a_key_while_one_is_made(file, monkeypatch):
    def generate(hosts):
        other = os.open(file.parent, os.O_RDONLY)
        try:
            with pytest.raises(BlockingIOError):
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        finally:
            os.close(other)
        return quick_pair(hosts)

    monkeypatch.setattr(KeyPair, "generate", generate)
    assert provide_key(file) == read_key(file)


def test_root_gives_the_key_to_the_owner_of_its_directory(file, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "chown", chown := Mock())
    provide_key(file)
    chown.assert_called_with(file, file.parent.stat().st_uid, -1, follow_symlinks=False)


def test_a_key_is_removed_once(file):
    provide_key(file)
    assert [each.action for each in remove_key(file) + remove_key(file)] == [Action.REMOVED]
    assert not file.exists()


def test_a_key_for_another_address_is_not_used(tmp_path):
    pair = quick_pair(["other.test"])
    (tmp_path / "epoch.tls").write_text(pair.certificate + pair.key)
    assert read_key(tmp_path / "epoch.tls") is None


@pytest.mark.parametrize("encrypt", [True, False])
def test_an_agent_reads_its_key_once_and_keeps_a_lost_one_only_with_encrypt(file, encrypt, monkeypatch):
    provide_key(file)
    monkeypatch.setattr(agent_key, "read_key", read := Mock(wraps=read_key))
    served = ServedKey(file, encrypt=encrypt)
    assert served.context() is served.context() is not None
    assert read.call_count == 1
    file.unlink()
    assert bool(served.context()) == bool(served.certificate()) == encrypt


@pytest.mark.parametrize(
    ("directory", "reads"), [("/etc/containers", True), ("/home/ann/.config/containers", True), ("/srv", False)]
)
def test_podman_reads_certificates_only_beside_its_usual_files(directory, reads):
    assert podman_certificate.reads_certificates(Path(directory, "registries.conf")) == reads


def test_podmans_certificate_is_created_changed_and_removed_with_its_directories(tmp_path):
    main = tmp_path / "registries.conf"
    changes = [change for each in ("one", "one", "two") for change in podman_certificate.trust(main, [ADDRESS], each)]
    assert [each.action for each in changes] == [Action.CREATED, Action.CHANGED]
    assert podman_certificate.trusted(main) == {ADDRESS: "two"}
    podman_certificate.distrust(main)
    assert not list(tmp_path.iterdir())


def test_a_certificate_that_disappears_while_they_are_listed_is_left_out(tmp_path, monkeypatch):
    podman_certificate.trust(tmp_path / "registries.conf", [ADDRESS], "one")
    monkeypatch.setattr(podman_certificate, "read", lambda _file: None)
    assert podman_certificate.trusted(tmp_path / "registries.conf") == {}
