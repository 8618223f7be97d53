"""A dry run writes nothing, and reports the same changes as the real run."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from mirror.config.runtimes.atomic_files import TEMPORARY_PREFIX, Action, Change, rehearsal
from mirror.config.runtimes.containerd import ConfigureOptions, cleanup, configure
from mirror.config.runtimes.containerd_drop_in import disable, enable
from mirror.config.runtimes.podman import RegistriesConf
from mirror.config.runtimes.podman import cleanup as clean_podman
from mirror.config.runtimes.podman import configure as configure_podman
from tests.unit.config.runtimes.file_trees import put, tree

Work = Callable[[], list[Change]]


def check(root: Path, work: Work) -> None:
    """Rehearse it, then do it."""
    before = tree(root)
    with rehearsal():
        told = work()
    assert tree(root) == before
    assert work() == told
    assert tree(root) != before
    with rehearsal():
        again = work()
    assert {change.action for change in again} <= {Action.UNCHANGED}


@pytest.mark.parametrize("directories", [1, 2])
def test_a_dry_run_predicts_the_changes_to_hosts_toml_files(tmp_path: Path, directories: int) -> None:
    for name in ("a", "b"):
        put(tmp_path, f"{name}/registry.example/hosts.toml", 'server = "https://registry.example"\n')
    put(tmp_path, f"a/{TEMPORARY_PREFIX}x/hosts.toml", "left behind")
    root = Path(":".join(str(tmp_path / name) for name in ("a", "b")[:directories]))
    check(tmp_path, partial(configure, ConfigureOptions(root)))
    check(tmp_path, partial(cleanup, root))


@pytest.mark.parametrize("version", [(1, 7), (2, 1)])
@pytest.mark.parametrize("text", [None, "version = 2\n"])
def test_a_dry_run_predicts_the_changes_to_containerds_configuration(
    tmp_path: Path, version: tuple[int, int], text: str | None
) -> None:
    file = tmp_path / "etc" / "config.toml"
    if text is not None:
        put(tmp_path, "etc/config.toml", text)
    documents = [(file, {"version": 2})] if text else []
    check(tmp_path, partial(enable, file, documents, version, tmp_path / "certs.d", lambda: ""))
    check(tmp_path, partial(disable, file))


def test_a_dry_run_predicts_the_changes_to_podmans_registries(tmp_path: Path) -> None:
    file = put(tmp_path, "registries.conf", "")
    check(tmp_path, partial(configure_podman, RegistriesConf(file, "http://127.0.0.1:29990", ["docker.io"])))
    check(tmp_path, partial(clean_podman, file))
