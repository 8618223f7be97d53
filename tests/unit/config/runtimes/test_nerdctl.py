"""nerdctl looks for a registry's directory under another name than containerd does, and finds it through a link."""

import shutil
from typing import TYPE_CHECKING

from mirror.config.runtimes.atomic_files import Action, rehearsal
from mirror.config.runtimes.containerd import ConfigureOptions, cleanup, configure

if TYPE_CHECKING:
    from pathlib import Path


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


def test_nerdctl_finds_a_directory_that_the_same_run_created(tmp_path: Path) -> None:
    root = tmp_path / "certs.d"
    options = ConfigureOptions(root, registries={"registry.corp": None})
    configure(options)
    assert found_by_nerdctl(root, "registry.corp") == root / "registry.corp"
    assert {change.action for change in configure(options)} == {Action.UNCHANGED}
    cleanup(root)
    assert not root.exists()


def test_a_link_of_the_operators_stays(tmp_path: Path) -> None:
    root = tmp_path / "certs.d"
    add(root, "registry.corp")
    (root / "registry.corp_443_").symlink_to("registry.corp")
    configure(ConfigureOptions(root))
    cleanup(root)
    assert (root / "registry.corp_443_").is_symlink()


def test_a_link_goes_with_its_directory_and_hides_no_later_one(tmp_path: Path) -> None:
    add(tmp_path, "gone.corp", "registry.corp")
    configure(ConfigureOptions(tmp_path))
    shutil.rmtree(tmp_path / "gone.corp")
    add(tmp_path, "registry.corp:443")
    configure(ConfigureOptions(tmp_path))
    assert not [path for path in tmp_path.iterdir() if path.is_symlink()]
