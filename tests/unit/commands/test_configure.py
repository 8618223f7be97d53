"""`skvaller configure` with a containerd that is installed and not running."""

from __future__ import annotations

import pytest

from mirror.commands.configure import _containerd_version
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
