"""The agent gets the runtime's proxy. `tests/integration/install/test_docker_settings.py` has systemd read the file."""

import os
import socket
from pathlib import Path

import pytest

from mirror.config.installation.detection import Machine
from mirror.config.installation.proxy import read_proxy, runtime_proxy, write_proxy
from mirror.config.installation.record import Record
from mirror.config.runtimes import processes
from mirror.config.runtimes.atomic_files import Action
from mirror.upstream.proxies import Proxies

PROXY = {"https_proxy": "http://proxy.test:3128"}


@pytest.mark.parametrize(
    ("environment", "daemon_json", "expected"),
    [
        ({"HTTPS_PROXY": "a", "https_proxy": "b", "no_proxy": "c"}, {}, {"https_proxy": "a", "no_proxy": "c"}),
        ({"HTTPS_PROXY": "a", "HTTP_PROXY": "b"}, {"https-proxy": "c"}, {"https_proxy": "c", "http_proxy": "b"}),
        ({"NO_PROXY": "a", "PATH": "/bin"}, {}, {}),
    ],
)
def test_variables_take_precedence_as_in_the_runtime(environment, daemon_json, expected) -> None:
    assert read_proxy(environment, daemon_json) == expected


def test_the_operators_own_variable_takes_precedence() -> None:
    assert Proxies.read(read_proxy(PROXY) | {"HTTPS_PROXY": "http://own.test"}).https == "http://own.test"


def test_the_proxy_is_that_of_the_process_at_containerds_socket(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(processes, "environment", {Path(f"/proc/{os.getpid()}"): PROXY}.get)
    assert runtime_proxy(Machine(containerd=True), tmp_path / "s") is None, "a stopped runtime changes nothing"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "s"))
        listener.listen()
        assert runtime_proxy(Machine(containerd=True), tmp_path / "s") == PROXY


def test_the_file_follows_the_runtime_until_the_operator_edits_it(tmp_path: Path) -> None:
    record, file = Record(tmp_path / "record"), tmp_path / "proxy.env"
    assert write_proxy(record, {}, (), file) is None
    write_proxy(record, PROXY, ["10.0.0.2", "https://seeds.test/list"], file)
    assert file.read_text().endswith('https_proxy="http://proxy.test:3128"\nno_proxy="seeds.test"\n')
    assert file.stat().st_mode & 0o777 == 0o600
    assert write_proxy(record, {}, (), file).action is Action.REMOVED
    file.write_text("https_proxy=own\n")
    assert write_proxy(record, PROXY, (), file).action is Action.SKIPPED
    assert file.read_text() == "https_proxy=own\n"
