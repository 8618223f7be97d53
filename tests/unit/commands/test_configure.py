"""`skvaller configure` with a containerd that is installed and not running."""

import asyncio
import os
import tomllib

import pytest

from mirror.cli import run
from mirror.commands import configure
from mirror.commands.configure import _containerd_version, enable_containerd_mirror
from mirror.config.reload import LiveSettings
from mirror.config.runtimes.atomic_files import Action
from mirror.config.runtimes.containerd_config import IMAGES, NEWEST
from mirror.config.settings.settings import Settings
from mirror.core.observability.metrics import Metrics
from tests.support.ports import free_port
from tests.support.serving import HOST

MIRROR = "http://127.0.0.1:29990"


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
    enable_containerd_mirror(MIRROR, tmp_path / "no.sock", {}, "", will_restart=will_restart)
    assert (tmp_path / "certs.d" / "_default" / "hosts.toml").exists()
    assert ("Restart containerd" in capsys.readouterr().err) is not will_restart


def install_containerd(directory, monkeypatch, dump: str, version: str = "2.1.4") -> None:
    """Put a containerd on PATH that runs the shell command `dump` for `config dump`. The running one is 2.1.4."""
    program = directory / "containerd"
    program.write_text(f'#!/bin/sh\n[ "$1" = --version ] && echo containerd module v{version} && exit\n{dump}\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(directory))
    monkeypatch.setattr(configure, "CONFIG", directory / "config.toml")
    monkeypatch.setattr(configure, "CERTS_DIR", directory / "certs.d")
    monkeypatch.setattr(configure, "_containerd_version", lambda _: (2, 1, 4))


REJECTS = "echo a warning >&2; echo invalid plugin >&2; exit 1"


@pytest.mark.parametrize("is_set", [False, True])
@pytest.mark.parametrize(
    ("dump", "reason"),
    [(REJECTS, "rejects its configuration: invalid plugin"), ("echo version = 3", 'shows config_path = ""')],
)
def test_enabling_fails_if_the_nodes_containerd_disagrees(tmp_path, monkeypatch, dump, reason, is_set):
    install_containerd(tmp_path, monkeypatch, dump)
    text = "version = 3\n" + f'[plugins."{IMAGES}".registry]\nconfig_path = "{tmp_path}/certs.d"\n' * is_set
    configure.CONFIG.write_text(text)
    changes, _ = enable_containerd_mirror(MIRROR, tmp_path / "no.sock", {}, "")
    assert [reason in change.detail for change in changes if change.failed] == [True]
    assert (configure.CONFIG.read_text(), (tmp_path / "conf.d").exists()) == (text, False)


@pytest.mark.parametrize(("dump", "version"), [(REJECTS, "1.7.24"), ("kill -9 $$", "2.1.4")])
def test_another_containerd_or_one_that_cannot_run_is_no_judge(tmp_path, monkeypatch, dump, version):
    install_containerd(tmp_path, monkeypatch, dump, version)
    changes, _ = enable_containerd_mirror(MIRROR, tmp_path / "no.sock", {}, "")
    assert {change.action for change in changes} == {Action.CREATED}


def test_containerd_is_not_restarted_with_files_that_it_rejects(tmp_path, monkeypatch):
    (socket := tmp_path / "containerd.sock").touch()
    os.utime(socket, (0, 0))
    install_containerd(tmp_path, monkeypatch, REJECTS, "1.7.24")
    assert enable_containerd_mirror(MIRROR, socket, {}, "")[1]
    install_containerd(tmp_path, monkeypatch, REJECTS)
    assert not enable_containerd_mirror(MIRROR, socket, {}, "")[1]


def test_a_pod_that_cannot_see_an_import_uses_the_configured_directory_and_edits_nothing(tmp_path, monkeypatch, capsys):
    install_containerd(tmp_path, monkeypatch, "exit 0")
    head = f'version = 3\nimports = ["{tmp_path}/opt/kata.toml"]\n'
    flags = [f"--containerd-config={configure.CONFIG}", f"--mirror=http://{HOST}:{free_port()}"]
    configure.CONFIG.write_text(head)
    assert run(["configure", *flags]) == 0
    assert f"Add this to the end of {configure.CONFIG}" in capsys.readouterr().err
    assert run(["configure", "--enable", *flags]) == 1
    assert configure.CONFIG.read_text() == head
    configure.CONFIG.write_text(f'{head}[plugins."{IMAGES}".registry]\nconfig_path = "{tmp_path}/own"\n')
    assert run(["configure", *flags]) == 0
    assert (tmp_path / "own/_default/hosts.toml").exists()


@pytest.mark.slow
async def test_a_running_agent_knows_podmans_other_mirrors_when_the_command_ends(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("mirror.config.reload.to_tick", lambda period_s: period_s / 4)  # leaves time on a busy machine
    conf, port = tmp_path / "registries.conf", free_port()
    conf.write_text('[[registry]]\nlocation = "registry.test"\n[[registry.mirror]]\nlocation = "cache.test"\n')
    settings = Settings(registries_conf=conf, registries_dir=tmp_path, client_port=port)
    live = LiveSettings(settings, lambda: settings, None, Metrics("", "").live())
    words = ["configure", "--runtime=podman", f"--registries-conf={conf}", f"--mirror=http://{HOST}:{port}"]
    async with asyncio.TaskGroup() as tasks:
        watching = tasks.create_task(live.watch())
        for registry, has_mirror in (("other.test", False), ("registry.test", True)):
            assert await asyncio.to_thread(run, [*words, "--registry", registry]) == 0
            assert ("https://cache.test" in live.registries.configured_urls) is has_mirror
            assert ("Waiting" in capsys.readouterr().err) is has_mirror
        watching.cancel()


@pytest.mark.parametrize(("mirror", "is_own"), [(MIRROR, True), ("http://127.0.0.1:29980", False)])
def test_a_run_without_flags_keeps_pushed_images_from_falling_back(tmp_path, monkeypatch, mirror, is_own):
    install_containerd(tmp_path, monkeypatch, "true")
    (tmp_path / "epoch.registries").write_text("a.corp\n")
    (tmp_path / "skvaller.toml").write_text(
        f'push = true\npush_registries = ["*.corp", "own.test"]\nepoch_file = "{tmp_path}/epoch"\n'
        f'secret_file = "{tmp_path}/secret"\n'
    )
    monkeypatch.setenv("SKVALLER_CONFIG", str(tmp_path / "skvaller.toml"))
    monkeypatch.setattr("mirror.config.runtimes.silent_port.is_silent", lambda _: False)
    monkeypatch.setattr("mirror.commands.agent_certificate.find_certificate", lambda _: "")
    assert run(["configure", f"--mirror={mirror}", f"--certs-dir={tmp_path}/certs.d"]) == 0
    files = [each.resolve() for each in (tmp_path / "certs.d").glob("*/hosts.toml")]
    closed = {each.parent.name for each in files if tomllib.loads(each.read_text()).get("server") == mirror}
    assert closed == ({"skvaller.internal", "a.corp", "own.test"} if is_own else set())
