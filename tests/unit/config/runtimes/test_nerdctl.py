"""nerdctl looks for a registry's directory under another name than containerd does, and finds it through a link."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from mirror.config.runtimes.atomic_files import Action, rehearsal
from mirror.config.runtimes.containerd import ConfigureOptions, cleanup, configure

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def _nerdctl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "bin" / "nerdctl"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent))


def found_by_nerdctl(root: Path, registry: str) -> Path:
    """The directory that nerdctl reads for a registry without a port."""
    names = (f"{registry}_443_", f"{registry}:443", "_default", registry)
    return next(root / name for name in names if (root / name).exists()).resolve()


def add(root: Path, *registries: str) -> None:
    for registry in registries:
        (root / registry).mkdir(parents=True)
        (root / registry / "hosts.toml").write_text(f'server = "https://{registry}"\n')


def tree(root: Path) -> dict[str, str]:
    return {str(path.relative_to(root)): path.read_text() if path.is_file() else "" for path in root.rglob("*")}


@pytest.mark.usefixtures("_nerdctl")
def test_nerdctl_reads_what_an_operator_has_set_for_a_registry(tmp_path: Path) -> None:
    root = tmp_path / "certs.d"
    add(root, "registry.corp", "other.corp:5000", "third.corp_5000_")
    before = tree(root)
    options = ConfigureOptions(root)
    with rehearsal():
        planned = configure(options)
    assert tree(root) == before
    assert configure(options) == planned
    assert found_by_nerdctl(root, "registry.corp") == root / "registry.corp"
    assert found_by_nerdctl(root, "quay.io") == root / "_default"
    assert {path.name for path in root.iterdir() if path.is_symlink()} == {"registry.corp_443_"}
    assert {change.action for change in configure(options)} == {Action.UNCHANGED}
    cleanup(root)
    assert tree(root) == before


@pytest.mark.usefixtures("_nerdctl")
def test_nerdctl_finds_a_directory_that_the_same_run_created(tmp_path: Path) -> None:
    root = tmp_path / "certs.d"
    options = ConfigureOptions(root, registries={"registry.corp": None})
    configure(options)
    assert found_by_nerdctl(root, "registry.corp") == root / "registry.corp"
    assert {change.action for change in configure(options)} == {Action.UNCHANGED}
    cleanup(root)
    assert not root.exists()


@pytest.mark.usefixtures("_nerdctl")
def test_a_link_of_the_operators_stays(tmp_path: Path) -> None:
    root = tmp_path / "certs.d"
    add(root, "registry.corp")
    (root / "registry.corp_443_").symlink_to("registry.corp")
    configure(ConfigureOptions(root))
    cleanup(root)
    assert (root / "registry.corp_443_").is_symlink()


def test_without_nerdctl_there_are_no_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    root = tmp_path / "certs.d"
    add(root, "registry.corp")
    configure(ConfigureOptions(root))
    assert not [path for path in root.iterdir() if path.is_symlink()]
