"""`skvaller configure` with a containerd that is installed and not running."""

from __future__ import annotations

import pytest

from mirror.commands import configure
from mirror.commands.configure import _containerd_version, enable_containerd_mirror
from mirror.config.runtimes.containerd_config import NEWEST


@pytest.mark.parametrize(
    ("output", "version"),
    [
        (b"containerd github.com/containerd/containerd v1.7.24 88bf19b\n", (1, 7, 24)),
        (b"", NEWEST),
        (b"containerd unknown\n", NEWEST),
        (b"\xff \xff \xff\n", NEWEST),
    ],
)
def test_the_installed_version_is_used_if_it_can_be_read_and_else_the_newest(tmp_path, monkeypatch, output, version):
    program = tmp_path / "containerd"
    program.write_bytes(b"#!/bin/sh\nprintf '" + output + b"'\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert _containerd_version(tmp_path / "no.sock") == version


@pytest.mark.parametrize("will_restart", [False, True])
def test_the_user_is_told_to_restart_containerd_unless_the_caller_does_it(tmp_path, monkeypatch, capsys, will_restart):
    monkeypatch.setattr(configure, "CONFIG", tmp_path / "config.toml")
    monkeypatch.setattr(configure, "CERTS_DIR", tmp_path / "certs.d")
    monkeypatch.setattr(configure, "_containerd_version", lambda _: (1, 7, 24))
    (tmp_path / "config.toml").write_text("version = 2\n")
    enable_containerd_mirror("http://127.0.0.1:29990", tmp_path / "no.sock", will_restart=will_restart)
    assert (tmp_path / "certs.d" / "_default" / "hosts.toml").exists()
    assert ("Restart containerd" in capsys.readouterr().err) is not will_restart
