"""The agent reads the directories of SSL_CERT_DIR as containerd does."""

from __future__ import annotations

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
