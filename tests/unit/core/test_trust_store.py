"""The agent reads the system's bundle and the directories of SSL_CERT_DIR as containerd does."""

import os
import ssl
from pathlib import Path

import pytest
import trustme

from mirror.core.tls import tls_context


def test_every_certificate_is_trusted_whatever_its_files_name_and_neighbours(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, first, second = (trustme.CA().cert_pem.bytes().decode() for _ in range(3))
    (tmp_path / "image.pem").write_text(own)
    node = tmp_path / "node"
    (node / "java").mkdir(parents=True)
    damaged = "-----BEGIN CERTIFICATE-----\nåäö\n-----END CERTIFICATE-----\n"
    (node / "ca-bundle.crt").write_text(f"# Företag\n{damaged}{first}{own}")
    (node / "corp").write_text("\ufeff" + second.replace("\n", "\r\n"))
    (node / "dangling.pem").symlink_to("gone")
    os.mkfifo(node / "pipe")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "image.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", f"{tmp_path}/missing::{node}")
    trusted = tls_context(system_cas=True).get_ca_certs(binary_form=True)
    assert set(trusted) == set(map(ssl.PEM_cert_to_DER_cert, (own, first, second)))
    assert tls_context().get_ca_certs() == []  # as for peers


@pytest.mark.parametrize(("variable", "expected"), [("", "system.pem"), ("chosen.pem", "chosen.pem")])
def test_the_systems_bundle_replaces_pythons_own_unless_a_variable_names_one(tmp_path, monkeypatch, variable, expected):
    monkeypatch.chdir(tmp_path)
    for name in ("system.pem", "chosen.pem"):
        trustme.CA().cert_pem.write_to_path(name)
    monkeypatch.setattr("mirror.core.tls.SYSTEM_BUNDLES", (tmp_path / "missing.pem", tmp_path / "system.pem"))
    monkeypatch.setenv("SSL_CERT_FILE", variable)
    monkeypatch.setenv("SSL_CERT_DIR", "")
    trusted = tls_context(system_cas=True).get_ca_certs(binary_form=True)
    assert trusted == [ssl.PEM_cert_to_DER_cert(Path(expected).read_text())]
