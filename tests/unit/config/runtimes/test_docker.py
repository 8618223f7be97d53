"""Docker's own registry settings survive the mirror. `tests/integration/install/test_docker.py` has real engines."""

import asyncio
import json
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mirror.config.runtimes import containerd, docker
from mirror.config.runtimes.atomic_files import Action, FileTextError, rehearsal
from mirror.config.runtimes.docker_config import DockerConfig, parse_daemon_json, read_config
from mirror.config.runtimes.docker_engine import Docker, DockerError, Engine
from mirror.config.runtimes.existing_hosts import read_existing_hosts
from mirror.config.settings.toml_lines import parse_toml
from mirror.core.errors import UnavailableError

MIRROR = "http://127.0.0.1:29990"


def tree(directory: Path) -> dict[Path, bytes | None]:
    return {each: each.read_bytes() if each.is_file() else None for each in directory.rglob("*")}


def hosts(root: Path, name: str) -> dict:
    return parse_toml((root / name / "hosts.toml").read_text())


@pytest.mark.parametrize(
    "config",
    [
        DockerConfig(),
        DockerConfig(insecure=("a.test:5000", "http://b.test")),
        DockerConfig(insecure=("10.0.0.0/8", "a.test:5000")),
        DockerConfig(mirrors=("https://cache.test",)),
    ],
)
@pytest.mark.parametrize("earlier", [None, DockerConfig(), DockerConfig(insecure=("c.test:5000",))])
def test_a_second_run_changes_nothing_and_cleanup_leaves_no_trace(tmp_path: Path, config, earlier) -> None:
    root = tmp_path / "certs.d"
    with rehearsal():
        docker.configure(config, MIRROR, root=root)
    assert not tree(tmp_path)
    if earlier:
        docker.configure(earlier, MIRROR, root=root)
    assert not any(change.failed for change in docker.configure(config, MIRROR, root=root))
    assert {change.action for change in docker.configure(config, MIRROR, root=root)} == {Action.UNCHANGED}
    assert not (root / "c.test:5000").exists()
    docker.cleanup(root)
    # The file that remembers having created the root may have gone with the earlier settings.
    assert tree(tmp_path).keys() <= ({root} if earlier else set())


def test_certificates_stay_in_use_for_docker_and_the_agent(tmp_path: Path) -> None:
    directory = tmp_path / "corp.test:5000"
    directory.mkdir()
    for name in ("ca.crt", "me.cert", "me.key"):
        (directory / name).write_text(name)
    before = tree(tmp_path)
    docker.configure(DockerConfig(), MIRROR, root=tmp_path)
    assert list(hosts(tmp_path, directory.name)["host"]) == [MIRROR, "https://corp.test:5000"]
    itself = read_existing_hosts(tmp_path, 29990)[directory.name].itself
    assert (itself.url, itself.ca_files) == ("https://corp.test:5000", (directory / "ca.crt",))
    assert itself.client_certificates == ((directory / "me.cert", directory / "me.key"),)
    docker.cleanup(tmp_path)
    assert tree(tmp_path) == before


def test_other_mirrors_of_docker_hub_come_after_the_agent_which_never_asks_itself(tmp_path: Path) -> None:
    config = DockerConfig(mirrors=("http://127.0.0.1:29996", "https://cache.test"))
    docker.configure(config, MIRROR, [29996], root=tmp_path)
    assert list(hosts(tmp_path, "docker.io")["host"]) == [MIRROR, "https://cache.test"]
    assert [each.url for each in read_existing_hosts(tmp_path, 29990)["docker.io"].mirrors] == ["https://cache.test"]


def test_with_an_insecure_network_only_named_registries_use_the_mirror(tmp_path: Path) -> None:
    docker.configure(DockerConfig(), MIRROR, root=tmp_path)
    assert [each.name for each in tmp_path.iterdir()] == ["_default"]
    docker.configure(DockerConfig(insecure=("10.0.0.0/8", "a.test:5000")), MIRROR, root=tmp_path)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["a.test:5000", "docker.io"]
    assert hosts(tmp_path, "a.test:5000")["server"] == "http://a.test:5000"


@pytest.mark.parametrize(
    ("config", "networks"),
    [
        (DockerConfig(insecure=("127.0.0.0/8",)), ["127.0.0.0/8"]),
        (DockerConfig(insecure=("a.test",), loopback_names=("r.localhost",)), ["127.0.0.0/8"]),
        (DockerConfig(mirrors=("https://cache.test",), loopback_names=("r.localhost",)), ["127.0.0.0/8"]),
        (DockerConfig(insecure=("r.localhost:5000",), loopback_names=("r.localhost",)), []),
        (DockerConfig(loopback_names=("r.localhost",)), []),
        (DockerConfig(insecure=("a.test",)), []),
    ],
)
def test_loopback_is_an_insecure_network_where_a_name_depends_on_it(config: DockerConfig, networks) -> None:
    assert config.insecure_networks == networks


def test_only_named_leaves_nothing_but_the_registries_of_pushed_images(tmp_path: Path) -> None:
    config, pushed = DockerConfig(insecure=("a.test", "own.test")), {"own.test": MIRROR}
    docker.configure(config, MIRROR, registries=pushed, root=tmp_path)
    docker.configure(config, MIRROR, registries=pushed, root=tmp_path, only_named=True)
    assert [each.name for each in tmp_path.iterdir()] == ["own.test"]
    assert hosts(tmp_path, "own.test") == {"server": MIRROR, "host": {MIRROR: {"capabilities": ["pull", "resolve"]}}}
    docker.cleanup(tmp_path)
    assert not tree(tmp_path)


def test_a_directory_that_was_made_goes_with_the_last_registry_of_pushed_images(tmp_path: Path) -> None:
    root = tmp_path / "certs.d"
    for only_named in (False, True):
        docker.configure(DockerConfig(), MIRROR, registries={"own.test": MIRROR}, root=root, only_named=only_named)
    docker.cleanup(root)
    assert not tree(tmp_path)


def test_a_hosts_toml_of_the_operator_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "a.test:5000").mkdir()
    (tmp_path / "a.test:5000/hosts.toml").write_text('server = "https://b.test"\n')
    docker.configure(DockerConfig(insecure=("a.test:5000",)), MIRROR, root=tmp_path)
    assert hosts(tmp_path, "a.test:5000")["server"] == "https://b.test"


def test_flags_of_dockerd_apply_together_with_its_file(tmp_path: Path) -> None:
    file = tmp_path / "other.json"
    file.write_text('\ufeff{"insecure-registries": ["a.test:5000"]}\r\n')
    config = read_config(["-H", "fd://", f"--config-file={file}", "--registry-mirror", "https://cache.test/", ""])
    assert (config.file, config.mirrors, config.insecure) == (file, ("https://cache.test",), ("a.test:5000",))
    assert config.mirror_flag
    file.write_text('{"proxies": {"https-proxy": "http://a.test", "no-proxy": ""}}')
    config = read_config([f"--config-file={file}", "--http-proxy", "http://b.test"])
    assert config.proxies == {"https-proxy": "http://a.test", "http-proxy": "http://b.test"}


JSON = st.recursive(
    st.none() | st.integers() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["registry-mirrors", "insecure-registries", "x"]), inner)
    ),
    max_leaves=6,
)


@pytest.mark.slow
@settings(derandomize=True, max_examples=100, deadline=None)
@given(JSON.map(json.dumps) | st.text(max_size=20))
def test_any_daemon_json_is_refused_or_has_lists_of_strings(text: str) -> None:
    with suppress(FileTextError):
        document = parse_daemon_json(text)
        for key in ("registry-mirrors", "insecure-registries"):
            assert all(isinstance(each, str) for each in document.get(key) or ())


@pytest.mark.parametrize(
    ("version", "containerd_store", "expected"),
    [("27.5.1", True, False), ("28.0.0", True, True), ("29.1.0", False, False), ("dev", True, True)],
)
def test_only_the_containerd_store_since_28_reads_hosts_toml(version, containerd_store, expected) -> None:
    assert Engine(version, containerd_store).reads_hosts_toml is expected


@pytest.mark.parametrize(
    ("answer", "error", "words"),
    [
        (b'HTTP/1.0 200 OK\r\n\r\n{}\r\n{"errorDetail":{"message":"no space"}}\r\n', DockerError, "no space"),
        (b'HTTP/1.0 404 Not Found\r\n\r\n{"message":"not found"}\n', DockerError, "not found"),
        (b"HTTP/1.0 500 Error\r\n\r\n", UnavailableError, "500"),
        (b"HTTP/1.0 200 OK\r\n\r\n<html>", UnavailableError, "does not answer"),
        (b"", UnavailableError, "does not answer"),
    ],
)
async def test_a_pull_that_fails_raises(tmp_path: Path, answer: bytes, error, words: str) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)
        writer.close()

    async with await asyncio.start_unix_server(serve, tmp_path / "s"):
        with pytest.raises(error, match=words):
            await Docker(tmp_path / "s").pull("app:v1")


def test_the_referrers_capability_follows_dockers_version_and_configuring_containerd_keeps_it(tmp_path: Path) -> None:
    config = DockerConfig(mirrors=("https://cache.test",))
    for version, is_named in (
        ("28.5.2", False),
        ("29.1.0", True),
        ("29.0.4", False),
        ("30.0.0-rc.1", True),
        ("dev", False),
    ):
        docker.configure(config, MIRROR, root=tmp_path, referrers=docker.knows_referrers(version, ()))
        containerd.configure(containerd.ConfigureOptions(tmp_path, MIRROR))
        hub = hosts(tmp_path, "docker.io")
        for table in (hub, *hub["host"].values(), hosts(tmp_path, "_default")["host"][MIRROR]):
            assert ("referrers" in table.get("capabilities", ["referrers"])) is is_named, version


@pytest.mark.parametrize(("version", "knows"), [("v2.1.5", False), ("v2.2.0", True)])
def test_an_older_containerd_that_may_read_the_files_keeps_the_capability_out(tmp_path: Path, version, knows) -> None:
    program = tmp_path / "containerd"
    program.write_text(f"#!/bin/sh\necho containerd github.com/containerd/containerd/v2 {version}\n")
    program.chmod(0o755)
    assert docker.knows_referrers("29.5.2", [str(program)]) is knows


@pytest.mark.parametrize(
    ("insecure", "containerd_store", "server"),
    [
        (("registry-1.docker.io",), True, "http://registry-1.docker.io"),
        (("registry-1.docker.io",), False, "https://registry-1.docker.io"),
        (("docker.io", "registry-1.docker.io"), True, "http://registry-1.docker.io"),
        (("docker.io",), True, "https://registry-1.docker.io"),
    ],
)
def test_docker_hub_is_insecure_only_where_it_is_for_docker(tmp_path: Path, insecure, containerd_store, server) -> None:
    config = DockerConfig(insecure=insecure, mirrors=("https://cache.test",), containerd_store=containerd_store)
    docker.configure(config, MIRROR, root=tmp_path)
    document = hosts(tmp_path, "docker.io")
    assert (document["server"], "skip_verify" in document) == (server, server.startswith("http:"))


@pytest.mark.parametrize(("url", "tries_tls"), [("http://cache.test", False), ("https://cache.test", True)])
def test_an_insecure_http_mirror_is_not_tried_at_port_443(tmp_path: Path, url: str, tries_tls: bool) -> None:
    docker.configure(DockerConfig(insecure=("cache.test",), mirrors=(url,)), MIRROR, root=tmp_path)
    assert ("skip_verify" in hosts(tmp_path, "docker.io")["host"][url]) == tries_tls
