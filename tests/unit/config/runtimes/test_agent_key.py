"""The agent's key stays while it works, and its certificate goes into a hosts.toml and out again with the block."""

import os
import ssl
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from mirror.config.runtimes import containerd, podman_certificate
from mirror.config.runtimes.agent_key import ServedKey, can_name_certificate, provide_key
from mirror.config.runtimes.atomic_files import Action, rehearsal
from mirror.config.runtimes.containerd import ConfigureOptions, cleanup, configure
from mirror.config.runtimes.existing_hosts import read_existing_hosts
from mirror.config.runtimes.stale_certificates import renew_certificates
from mirror.core.key_pair import KeyPair

pytestmark = pytest.mark.slow

MIRROR, WITH_TLS = "http://127.0.0.1:29990", "https://127.0.0.1:29990"
OWN = 'server = "https://corp.test"\n[host."https://cache.test"]\n'


@pytest.fixture(scope="module")
def certificate() -> str:
    return KeyPair.generate(["127.0.0.1"]).certificate


def change_owner(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make another user the owner of `file`. That needs root, so otherwise `stat` pretends it until it is replaced."""
    if os.geteuid() == 0:
        os.chown(file, 65534, -1)
        return
    real_stat = Path.stat
    before = file.stat()
    foreign = Mock(st_uid=os.geteuid() + 1, st_ino=before.st_ino, st_ctime_ns=before.st_ctime_ns)

    def stat(path, **options):
        status = real_stat(path, **options)
        return foreign if os.path.samestat(status, before) else status

    monkeypatch.setattr(Path, "stat", stat)


def test_commands_that_run_at_once_get_the_same_private_key(tmp_path):
    file = tmp_path / "state" / "epoch.tls"
    with rehearsal():
        provide_key(file)
    assert not file.parent.exists()
    with ThreadPoolExecutor() as pool:
        assert len(set(pool.map(provide_key, [file] * 4))) == 1
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("damage", ["empty", "cut", "another key", "another name", "another user's"])
def test_a_key_file_that_no_runtime_should_accept_is_not_served_and_is_replaced(
    tmp_path, monkeypatch, certificate, damage
):
    pair = KeyPair.generate(["other.test" if damage == "another name" else "127.0.0.1"])
    texts = {"empty": "", "cut": pair.certificate, "another key": certificate + pair.key}
    (file := tmp_path / "epoch.tls").write_text(texts.get(damage, pair.certificate + pair.key))
    if damage == "another user's":
        change_owner(file, monkeypatch)
    served = ServedKey(file, encrypt=True)
    assert served.context() is None
    assert provide_key(file).certificate == served.certificate() != pair.certificate


@pytest.mark.parametrize("encrypt", [True, False])
def test_an_agent_keeps_a_removed_key_only_with_encrypt(tmp_path, encrypt):
    provide_key(file := tmp_path / "epoch.tls")
    served = ServedKey(file, encrypt=encrypt)
    assert served.context()
    file.unlink()
    assert bool(served.context()) is bool(served.certificate()) is encrypt


def test_only_the_usual_loopback_names_get_the_certificate():
    covered = [MIRROR, "http://localhost:1", "http://[::1]:1"]
    others = [WITH_TLS, "http://127.0.0.2:1", "http://10.0.0.1:1", "http://127.0.0.1", "http://127.0.0.1:x"]
    assert list(filter(can_name_certificate, covered + others)) == covered


def test_each_file_is_its_own_ca_keeps_that_if_nothing_is_known_and_is_restored(tmp_path, certificate, monkeypatch):
    (own := tmp_path / "corp.test" / "hosts.toml").parent.mkdir()
    own.write_text(OWN)
    registries = {"pushed.test": MIRROR}
    configure(ConfigureOptions(tmp_path, registries=registries, certificate=""))
    plain = read_existing_hosts(tmp_path, 29990)
    configure(ConfigureOptions(tmp_path, registries=registries, certificate=certificate))
    assert read_existing_hosts(tmp_path, 29990) == plain
    files = [tmp_path / name / "hosts.toml" for name in ("_default", "corp.test", "pushed.test")]
    for file in files:
        ca = file.parent / tomllib.loads(file.read_text())["host"][WITH_TLS]["ca"]
        assert ssl.create_default_context(cafile=ca).cert_store_stats()["x509"] == 1
    assert tomllib.loads(files[2].read_text()).items() >= {("server", WITH_TLS), ("ca", "hosts.toml")}
    assert {each.action for each in configure(ConfigureOptions(tmp_path, registries=registries))} == {Action.UNCHANGED}

    meanwhile = []
    monkeypatch.setattr(containerd.time, "sleep", lambda _: meanwhile.extend(file.read_text() for file in files))
    cleanup(tmp_path)
    assert [(certificate in text, "ca = " in text) for text in meanwhile] == [(True, False)] * 3
    assert (list(tmp_path.iterdir()), own.read_text()) == ([own.parent], OWN)


def test_an_agent_restores_the_key_that_it_serves(tmp_path):
    pair = provide_key(file := tmp_path / "epoch.tls")
    served = ServedKey(file, encrypt=True)
    assert served.context()
    file.write_text("damaged")
    assert served.provide() == pair.certificate
    assert provide_key(file) == pair


def test_renewing_gives_the_files_that_configure_writes_and_leaves_those_of_another_port(tmp_path, certificate):
    def write(root, certificate: str) -> None:
        (own := root / "certs.d" / "corp.test" / "hosts.toml").parent.mkdir(parents=True)
        own.write_text(OWN)
        configure(ConfigureOptions(root / "certs.d", registries={"pushed.test": MIRROR}, certificate=certificate))
        podman_certificate.trust(root / "podman" / "registries.conf", ["127.0.0.1:29996"], certificate)

    def texts(root) -> dict:
        return {file.relative_to(root): file.read_text() for file in root.rglob("*") if file.is_file()}

    write(old := tmp_path / "old", KeyPair.generate(["127.0.0.1"]).certificate)
    write(new := tmp_path / "new", certificate)
    places = old / "certs.d", old / "podman" / "registries.conf"
    assert renew_certificates(*places, [28000], lambda: pytest.fail("no key is needed")) == []
    assert len(renew_certificates(*places, [29990, 29996], lambda: certificate)) == 4
    assert texts(old) == texts(new)
    assert renew_certificates(*places, [29990, 29996], lambda: certificate) == []
