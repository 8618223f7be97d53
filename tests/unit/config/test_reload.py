"""Reloadable settings take effect, the others are reported as needing a restart, and an invalid file changes
nothing.
"""

import asyncio
import logging
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import fields
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import trustme

from mirror.config import reload as live_module
from mirror.config.reload import RELOADED, LiveSettings
from mirror.config.settings.settings import Settings, load
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import Repository, Tag
from mirror.upstream.endpoints import Endpoint
from tests.waiting import until

NGINX = Repository("docker.io", "library/nginx")


class Stage:
    """A configuration file, and the live settings that follow it."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "skvaller.toml"
        self.hosts = directory / "certs.d"
        self.hosts.mkdir()
        self.metrics = Metrics("", "")
        self.write("")
        read = partial(load, {}, {}, self.file)
        self.live = LiveSettings(read(), read, self.file, self.metrics.live())

    def write(self, text: str) -> None:
        """Replace the file by renaming a new one over it, as Kubernetes does for a ConfigMap."""
        new = self.file.with_suffix(".new")
        new.write_text(f'registries_dir = "{self.hosts}"\n{text}')
        new.replace(self.file)

    @asynccontextmanager
    async def watching(self) -> AsyncGenerator[None]:
        task = asyncio.create_task(self.live.watch())
        try:
            # Wait until the watcher sleeps for the first time. An earlier change may be loaded twice.
            with patch.object(live_module, "to_tick", wraps=live_module.to_tick) as sleeps:
                await until(lambda: sleeps.called)
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    def sample(self, name: str, **labels: str) -> float | None:
        return self.metrics.registry.get_sample_value(name, labels)


@pytest.fixture
def stage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Stage:
    monkeypatch.setattr(live_module, "POLL_S", 0.02)
    return Stage(tmp_path)


async def test_a_changed_file_takes_effect(stage: Stage) -> None:
    assert stage.live.policy.mirrors(NGINX, Tag("latest"))
    async with stage.watching():
        stage.write('log_level = "error"\n[registries."docker.io"]\nurl = "http://cache"\nexclude = ["*:latest"]\n')
        await until(lambda: not stage.live.policy.mirrors(NGINX, Tag("latest")))
    assert stage.live.registries.endpoints("docker.io") == (Endpoint("http://cache"),)
    assert logging.getLogger().level == logging.ERROR
    assert stage.sample("skvaller_reloads_total", result="done") == 1


async def test_an_invalid_file_changes_nothing_and_is_logged(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    async with stage.watching():
        stage.write('[registries."docker.io"]\nexclude = "*"\n')
        await until(lambda: stage.sample("skvaller_reloads_total", result="refused") == 1)
        assert "line 3" in caplog.text
        assert stage.live.policy.mirrors(NGINX, Tag("latest"))
        stage.file.unlink()
        await until(lambda: stage.sample("skvaller_reloads_total", result="refused") >= 2)
        stage.write("mirroring = false\n")
        await until(lambda: not stage.live.mirroring)


async def test_a_setting_that_needs_a_restart_is_logged(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    async with stage.watching():
        stage.write("peer_port = 1234\n")
        await until(lambda: stage.sample("skvaller_reloads_total", result="done") == 1)
    assert "peer_port has changed: that needs a restart" in caplog.text


async def test_a_change_while_the_agent_starts_takes_effect(stage: Stage) -> None:
    stage.write("mirroring = false\n")
    async with stage.watching():
        await until(lambda: not stage.live.mirroring)


async def test_the_state_names_what_is_not_in_effect_until_the_file_is_corrected(stage: Stage) -> None:
    well = {"file": str(stage.file), "refused": "", "need_restart": []}
    async with stage.watching():
        assert stage.live.state() == well
        stage.write('[registries."registry.corp"]\nauthorise = "upstream"\n')
        await until(lambda: "did you mean authorize?" in stage.live.state()["refused"])
        stage.write('peer_port = 1234\nlog_level = "error"\n')
        await until(lambda: stage.live.state() == well | {"need_restart": ["peer_port"]})
        stage.write("")
        await until(lambda: stage.live.state() == well)


async def test_adding_and_removing_a_hosts_file_takes_effect(stage: Stage) -> None:
    async with stage.watching():
        file = stage.hosts / "docker.io" / "hosts.toml"
        file.parent.mkdir()
        file.write_text('[host."http://cache"]\n')
        await until(lambda: len(stage.live.registries.endpoints("docker.io")) == 2)
        file.unlink()
        await until(lambda: len(stage.live.registries.endpoints("docker.io")) == 1)


async def test_credentials_in_a_hosts_file_are_not_sent_with_authorize_upstream(stage: Stage) -> None:
    file = stage.hosts / "registry.corp" / "hosts.toml"
    file.parent.mkdir()
    headers = '.header]\nauthorization = "Basic secret"\nX-Key = "1"\n'
    file.write_text("".join(f'[host."https://{host}"{headers}' for host in ("registry.corp", "cache")))
    both = (("authorization", "Basic secret"), ("X-Key", "1"))
    async with stage.watching():
        stage.live.reload()
        await until(lambda: len(stage.live.registries.endpoints("registry.corp")) == 3)
        assert [each.headers for each in stage.live.registries.endpoints("registry.corp")] == [both] * 3
        stage.write('[registries."*.corp"]\nauthorize = "upstream"\n')
        await until(lambda: stage.live.policy.forbids_logins("registry.corp"))
        assert [each.headers for each in stage.live.registries.endpoints("registry.corp")] == [both[1:]] * 3


async def test_certificates_that_are_renewed_are_read_again(stage: Stage, tmp_path: Path) -> None:
    ca = tmp_path / "ca.pem"
    trustme.CA().cert_pem.write_to_path(str(ca))
    async with stage.watching():
        stage.write(f'[registries."docker.io"]\nurl = "https://cache"\nca_file = "{ca}"\n')
        await until(lambda: stage.live.registries.files == [ca])
        await asyncio.sleep(0.1)
        before = stage.sample("skvaller_reloads_total", result="done")
        os.utime(ca, ns=(1, 1))
        await until(lambda: stage.sample("skvaller_reloads_total", result="done") != before)


async def test_a_certificate_that_is_still_being_written_takes_effect_once_complete(
    stage: Stage, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ca = tmp_path / "ca.pem"
    ca.touch()
    async with stage.watching():
        stage.write(f'[registries."docker.io"]\nurl = "https://cache"\nca_file = "{ca}"\n')
        await until(lambda: stage.sample("skvaller_reloads_total", result="refused") == 1)
        await asyncio.sleep(0.1)
        assert stage.sample("skvaller_reloads_total", result="refused") == 1
        assert caplog.text.count("the settings stay as they are") == 1
        trustme.CA().cert_pem.write_to_path(str(ca))
        await until(lambda: stage.live.registries.files == [ca])


async def test_unchanged_files_are_not_reloaded(stage: Stage) -> None:
    async with stage.watching():
        await asyncio.sleep(0.2)
    assert not stage.sample("skvaller_reloads_total", result="done")


async def test_reload_reads_the_settings_at_once(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_module, "POLL_S", 60.0)
    async with stage.watching():
        stage.live.reload()
        await until(lambda: stage.sample("skvaller_reloads_total", result="done") == 1)


async def test_the_kill_switch_holds_until_the_setting_itself_changes(stage: Stage) -> None:
    stage.live.switch(on=False)
    assert not stage.live.policy.mirrors(NGINX, Tag("latest"))
    async with stage.watching():
        stage.write('log_level = "error"\n')
        await until(lambda: stage.sample("skvaller_reloads_total", result="done") == 1)
        assert not stage.live.mirroring, "another change leaves it"
        stage.write("mirroring = false\n")
        await until(lambda: stage.sample("skvaller_reloads_total", result="done") == 2)
        stage.write("mirroring = true\n")
        await until(lambda: stage.live.mirroring)
    assert stage.live.policy.mirrors(NGINX, Tag("latest"))


def test_every_reloaded_name_is_a_setting() -> None:
    assert {setting.name for setting in fields(Settings)} >= RELOADED


@pytest.mark.parametrize("iterations", range(4))
async def test_a_cancellation_that_arrives_with_a_reload_is_not_lost(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, iterations: int
) -> None:
    monkeypatch.setattr(live_module, "POLL_S", 3600)
    watching = asyncio.create_task(stage.live.watch())
    await until(lambda: bool(stage.live._reload_requested._waiters))
    stage.live.reload()
    for _ in range(iterations):
        await asyncio.sleep(0)
    watching.cancel()
    await until(watching.done)
    assert watching.cancelled()


@pytest.mark.parametrize("step", ["read_existing_hosts", "service_name_warnings"])
async def test_a_bug_in_a_reload_changes_nothing_and_is_shown_until_it_is_gone(stage, step, caplog):
    async with stage.watching():
        with patch.object(live_module, step, side_effect=KeyError("the secret")):
            stage.write("mirroring = false")
            await until(lambda: stage.sample("skvaller_settings_refused"))
            assert stage.live.mirroring
            assert stage.live.settings.mirroring
        await until(lambda: not stage.live.mirroring)
    assert stage.sample("skvaller_settings_refused") == 0
    assert str(stage.file) in caplog.text
    assert "the secret" not in caplog.text
