"""What a running agent takes from the directories of containerd and Docker, and what it says about them."""

import asyncio
import json
import threading
from unittest.mock import AsyncMock, Mock

import pytest

from mirror.config.reload import LiveSettings
from mirror.config.runtimes import containerd, docker
from mirror.config.runtimes.docker_config import DockerConfig, read_config
from mirror.config.settings.settings import load
from mirror.core.content.source import Request
from mirror.core.errors import NotFoundError
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import Kind, Repository, Tag
from mirror.pull.admission import Admission
from mirror.upstream import endpoints


def start(directory, rules: str = "") -> LiveSettings:
    text = f'registries_dir = "{directory}/containerd:{directory}/docker"\n{rules}'
    settings = load({}, {}, directory / "skvaller.toml", text)
    return LiveSettings(settings, lambda: settings, None, Metrics("", "").live())


def write_hosts(directory, text: str) -> None:
    directory.mkdir(parents=True)
    (directory / "hosts.toml").write_text(text)


HUB = "https://registry-1.docker.io"
USER_AGENTS = {"containerd": "containerd/v2.1.9", "docker": "docker/28.5.1 go/go1.24.8 containerd-client/2.1.4"}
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
@pytest.mark.parametrize(("text", "first"), [('[host."own.test"]', "https://own.test"), ("", HUB)])
def test_the_operators_hosts_toml_takes_precedence_over_dockers_mirrors(text, first, tmp_path) -> None:
    write_hosts(tmp_path / "docker" / "docker.io", text)
    assert hub_urls(tmp_path)[0] == first


async def first_host(live: LiveSettings, user_agent: str) -> str | None:
    """The host that the agent asks first for a client's tag, or None if it answers 404."""
    admission = Admission(Mock(), Mock(), AsyncMock(), Mock(open=AsyncMock()), lambda: live.policy)
    request = Request(Repository("docker.io", "team/app"), Kind.MANIFEST, Tag("1"), user_agent=user_agent)
    try:
        await admission.resolve(request)
    except NotFoundError:
        return None
    return live.registries.route(request)[0].url


@pytest.mark.parametrize("main", USER_AGENTS)
@pytest.mark.parametrize("is_configured", [True, False])
@pytest.mark.parametrize("dockers", [HUB, "https://a.test", "https://b.test"])
@pytest.mark.parametrize(
    ("name", "containerds"), [("docker.io", HUB), ("docker.io", "https://a.test"), ("_default", "https://a.test")]
)
async def test_neither_runtime_gets_the_cache_of_the_other(
    name, containerds, dockers, is_configured, main, daemon_json, tmp_path
) -> None:
    write_hosts(tmp_path / "containerd" / name, f'[host."{containerds}"]' if containerds != HUB else "")
    daemon_json.write_text(json.dumps({"registry-mirrors": [dockers] if dockers != HUB else []}))
    if is_configured:
        containerd.configure(containerd.ConfigureOptions(tmp_path / "containerd"))
        docker.configure(read_config(docker.dockerd_arguments()), "http://127.0.0.1:29990", root=tmp_path / "docker")
    live = start(tmp_path, ON_DOCKER if main == "docker" else "")
    for runtime, own in (("containerd", containerds), ("docker", dockers)):
        is_served = runtime == main or containerds == dockers
        assert await first_host(live, USER_AGENTS[runtime]) == (own if is_served else None)
    assert await first_host(live, "buildkit/v0.20") == await first_host(live, USER_AGENTS["docker"]), "docker build"


@pytest.mark.usefixtures("daemon_json")
async def test_a_rules_url_applies_to_both_runtimes(tmp_path) -> None:
    live = start(tmp_path, '[registries."docker.io"]\nurl = "https://rule.test"')
    assert {await first_host(live, each) for each in USER_AGENTS.values()} == {"https://rule.test"}


@pytest.mark.usefixtures("daemon_json")
@pytest.mark.parametrize(
    ("name", "text", "dockers", "is_shared"),
    [
        ("own.test", 'server = "http://own.test"', "", True),
        ("own.test", 'server = "https://a.test"', 'server = "https://a.test"', True),
        ("own.test", 'server = "https://a.test"', "", False),
        ("_default", 'server = "https://a.test"', "", False),
        ("own.test", 'server = "https://a.test"', 'server = "https://b.test"', False),
        ("own.test", 'server = "https://a.test"\ncapabilities = ["push"]', "", False),
        ("docker.io", 'server = "https://a.test"', "", False),
    ],
)
def test_a_server_is_shared_only_if_both_runtimes_would_ask_its_host(name, text, dockers, is_shared, tmp_path) -> None:
    write_hosts(tmp_path / "containerd" / name, text)
    write_hosts(tmp_path / "docker" / name, dockers)
    live = start(tmp_path, ON_DOCKER)
    name = name.replace("_default", "any.test")
    assert (f'"{live.registries.endpoints(name)[-1].url}"' in text) == is_shared
    assert live.policy.other_runtime.has_other_hosts(name, USER_AGENTS["containerd"]) != is_shared


def test_dockers_tls_settings_apply_where_containerd_has_none(tmp_path) -> None:
    containerd.configure(containerd.ConfigureOptions(tmp_path / "containerd"))
    live = start(tmp_path)
    before = live._signature()
    docker.configure(DockerConfig(insecure=("own.test",)), "http://127.0.0.1:29990", root=tmp_path / "docker")
    assert live._signature() != before
    live = start(tmp_path)
    assert live.registries.endpoints("own.test")[0].skip_verify
    assert not live.policy.other_runtime.has_other_hosts("own.test", USER_AGENTS["docker"])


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
