"""The warnings that an agent logs at startup about settings that are valid but probably mistaken."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest

from mirror.commands.serve import _raise_descriptor_limit
from tests.support.ports import free_port

PORTS = ("client_port", "peer_port", "publish_port", "router_port", "metrics_port")
FIPS_HASHLIB = """
import functools, hashlib, sys

def refusing(real, *arguments, usedforsecurity=True, **options):
    if usedforsecurity:
        raise ValueError("disabled for FIPS")
    return real(*arguments, **options)

for name in ("blake2b", "blake2s", "md5"):
    setattr(hashlib, name, functools.partial(refusing, getattr(hashlib, name)))
print("hashlib is in FIPS mode", file=sys.stderr)
"""


def start_and_stop(directory: Path, **settings: str) -> str:
    """Run an agent with these settings, as variables, until it answers pulls; returns its log."""
    settings |= {name: str(free_port()) for name in PORTS} | {"layout_dir": str(directory / "layout")}
    variables = {f"SKVALLER_{name.upper()}": value for name, value in settings.items()}
    command = (sys.executable, "-m", "mirror", "serve", "--registries-dir", str(directory / "certs.d"))
    with subprocess.Popen(command, env={**os.environ, **variables}, stderr=subprocess.PIPE, text=True) as agent:
        assert agent.stderr is not None
        log = ""
        for line in agent.stderr:
            log += line
            if "answers pulls" in line:
                agent.send_signal(signal.SIGTERM)
    assert agent.returncode == 0, log
    return log


@pytest.mark.slow
def test_suspicious_settings_are_logged_with_a_remedy(tmp_path: Path) -> None:
    with TemporaryDirectory() as name:  # unlike tmp_path, other users can traverse its parents
        directory = Path(name)
        directory.chmod(0o755)
        secret = directory / "secret"
        secret.write_bytes(b"# f\xf6r alla\n" + b"x1" * 20)
        secret.chmod(0o644)
        log = start_and_stop(
            directory,
            spool_dir=str(directory / "new" / "spool"),
            secret_file=str(secret),
            registries="registry-1.docker.io=https://cache.invalid",
            client_prot="29990",
            push_bytes_max="50",
        )
        assert (directory / "new" / "spool").is_dir()
    for words in (
        "did you mean SKVALLER_CLIENT_PORT?",
        f"run `chmod 600 {secret}`",
        f"{secret} is not UTF-8",
        'for Docker Hub, write [registries."docker.io"]',
        "push_bytes_max is only 50 bytes",
    ):
        assert words in log
    assert "spool_dir" not in log


@pytest.mark.slow
def test_a_spool_directory_that_cannot_be_created_is_logged(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert f"spool_dir {tmp_path}/file/spool cannot be used" in start_and_stop(
        tmp_path, spool_dir=str(tmp_path / "file" / "spool")
    )


@pytest.mark.slow
def test_an_agent_starts_on_a_python_in_fips_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(FIPS_HASHLIB)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    (tmp_path / "secret").write_text("x1" * 20)
    log = start_and_stop(tmp_path, secret_file=str(tmp_path / "secret"), epoch_file=str(tmp_path / "epoch"))
    assert "hashlib is in FIPS mode" in log
    assert "Traceback" not in log


def test_a_file_limit_that_cannot_be_raised_is_only_logged(caplog) -> None:
    with patch("resource.getrlimit", return_value=(1024, 2**40)):  # the kernel refuses a limit above fs.nr_open
        _raise_descriptor_limit()
    assert "the limit on open files stays at 1024" in caplog.text
