"""What a running agent takes from the directories of containerd and Docker, and what it says about them."""

from __future__ import annotations

import asyncio
import json
import threading

import pytest

from mirror.config.reload import LiveSettings
from mirror.config.runtimes import containerd, docker
from mirror.config.runtimes.docker_config import DockerConfig, read_config
from mirror.config.settings.settings import load
from mirror.core.observability.metrics import Metrics
from mirror.upstream import endpoints


def start(directory, rules: str = "") -> LiveSettings:
    text = f'registries_dir = "{directory}/containerd:{directory}/docker"\n{rules}'
    settings = load({}, {}, directory / "skvaller.toml", text)
    return LiveSettings(settings, lambda: settings, None, Metrics("", "").live())


def write_hosts(directory, text: str) -> None:
    directory.mkdir(parents=True)
    (directory / "hosts.toml").write_text(text)


@pytest.mark.parametrize(
    ("name", "text", "cache"),
    [
        ("other.test", '[host."containerd.test"]', "docker.test"),
        ("docker.io", 'server = "https://registry-1.docker.io"', "docker.test"),
        ("docker.io", '[host."containerd.test"]', "containerd.test"),
        ("_default", '[host."containerd.test"]', "containerd.test"),
    ],
)
def test_dockers_settings_apply_where_containerd_has_none(name, text, cache, tmp_path) -> None:
    write_hosts(tmp_path / "containerd" / name, text)
    containerd.configure(containerd.ConfigureOptions(tmp_path / "containerd"))
    live = start(tmp_path)
    before = live._signature()
    docker.configure(DockerConfig(mirrors=("https://docker.test",)), "http://127.0.0.1:29990", root=tmp_path / "docker")
    assert live._signature() != before
    assert start(tmp_path).registries.endpoints("docker.io")[0].url == f"https://{cache}"


ON_DOCKER = 'docker_socket = "/run/docker.sock"\nregistry_ports = "docker.io=996"'


@pytest.fixture
def daemon_json(tmp_path, monkeypatch):
    """The file of a Docker that lists the agent and then a cache."""
    file = tmp_path / "daemon.json"
    file.write_text(json.dumps({"registry-mirrors": ["http://127.0.0.1:996", "https://docker.test"]}))
    monkeypatch.setattr(docker, "CERTS_DIR", tmp_path / "docker")
    monkeypatch.setattr(docker, "dockerd_arguments", lambda: [f"--config-file={file}"])
    return file


def hub_urls(directory, rules: str = ON_DOCKER) -> list[str]:
    return [each.url for each in start(directory, rules).registries.endpoints("docker.io")]


def test_an_agent_asks_dockers_mirrors_before_configure_has_run(daemon_json, tmp_path) -> None:
    before = start(tmp_path, ON_DOCKER).registries.endpoints("docker.io")
    assert [each.url for each in before] == ["https://docker.test", "https://registry-1.docker.io"]
    config = read_config([f"--config-file={daemon_json}"])
    docker.configure(config, "http://127.0.0.1:29990", [996], root=tmp_path / "docker")
    assert start(tmp_path, ON_DOCKER).registries.endpoints("docker.io") == before


@pytest.mark.usefixtures("daemon_json")
def test_an_agent_that_does_not_serve_docker_ignores_its_mirrors(tmp_path) -> None:
    assert hub_urls(tmp_path, "") == ["https://registry-1.docker.io"]


@pytest.mark.usefixtures("daemon_json")
@pytest.mark.parametrize(
    ("directory", "text", "first"),
    [("containerd", '[host."own.test"]', "https://own.test"), ("docker", "", "https://registry-1.docker.io")],
)
def test_the_operators_hosts_toml_takes_precedence_over_dockers_mirrors(directory, text, first, tmp_path) -> None:
    write_hosts(tmp_path / directory / "docker.io", text)
    assert hub_urls(tmp_path)[0] == first


@pytest.mark.parametrize("text", ["{", '{"registry-mirrors": ["https://user:password@docker.test"]}'])
def test_an_invalid_daemon_json_does_not_stop_the_agent(text, daemon_json, tmp_path) -> None:
    daemon_json.write_text(text)
    assert hub_urls(tmp_path) == ["https://registry-1.docker.io"]


def test_a_hidden_file_without_the_mirror_is_not_used(tmp_path) -> None:
    containerd.configure(containerd.ConfigureOptions(tmp_path / "containerd"))
    write_hosts(tmp_path / "docker" / "docker.io", '[host."docker.test"]')
    assert len(start(tmp_path).registries.endpoints("docker.io")) == 1


async def test_an_unreadable_directory_is_reported_once(tmp_path, caplog) -> None:
    (tmp_path / "containerd").touch()  # not even root can list a file
    live = start(tmp_path)
    live._signature()
    await live._read_again()
    assert caplog.text.count("cannot be read") == 1


@pytest.mark.parametrize(("host", "warnings"), [("cache.infra.svc", 1), ("cache.infra.svc.cluster.local", 0)])
def test_the_short_name_of_a_service_gets_a_warning_with_the_full_name(host, warnings, tmp_path, caplog) -> None:
    start(tmp_path, f'[registries."registry.test"]\nmirrors = [{{url = "http://{host}:5000"}}]')
    assert caplog.text.count("write cache.infra.svc.cluster.local") == warnings


async def test_ca_files_are_loaded_once_and_not_on_the_event_loop(tmp_path, monkeypatch) -> None:
    threads = []
    monkeypatch.setattr(endpoints, "tls_context", lambda **_: threads.append(threading.current_thread()))
    registries, endpoint = endpoints.Registries({}), endpoints.Endpoint("https://a.test", ca_files=(tmp_path,))
    await asyncio.gather(*(registries.load_contexts(endpoint) for _ in range(5)))
    assert len(threads) == 1
    assert threading.current_thread() not in threads
