"""With a `config_path` of several directories, `configure` hides nothing and both ways of pulling find the mirror."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from mirror.config.runtimes.atomic_files import Action
from mirror.config.runtimes.certs_dirs import in_force, split
from mirror.config.runtimes.combined_dir import combined_path
from mirror.config.runtimes.containerd import ConfigureOptions, cleanup, configure
from tests.unit.config.runtimes.file_trees import MIRROR, put, tree

PRIVATE = 'server = "http://private.example:5000"\n[host."http://private.example:5000"]\n'


@pytest.fixture
def both(tmp_path: Path) -> Path:
    """The list that containerd has by default since 2.2, below a directory of this test."""
    (tmp_path / "containerd" / "certs.d").mkdir(parents=True)
    (tmp_path / "docker" / "certs.d").mkdir(parents=True)
    return Path(f"{tmp_path}/containerd/certs.d:{tmp_path}/docker/certs.d")


def seen_by_plugin(config_path: Path, registry: str) -> str:
    """What the CRI plugin reads for a registry, as `hostDirFromRoots` in containerd finds it."""
    for root in split(config_path):
        for name in (registry, "_default"):
            if (root / name).is_dir():
                file = root / name / "hosts.toml"
                return file.read_text() if file.exists() else ""
    return ""


def seen_by_transfer_service(config_path: Path, registry: str) -> str:
    """The file that the transfer service reads. It treats the whole list as one path."""
    for name in (registry, "_default"):
        if Path(f"{config_path}/{name}").is_dir():
            return Path(f"{config_path}/{name}/hosts.toml").read_text()
    return ""


SEEN = pytest.mark.parametrize("seen", [seen_by_plugin, seen_by_transfer_service])


@SEEN
def test_settings_in_a_later_directory_are_not_hidden(both: Path, seen: Callable[[Path, str], str]) -> None:
    put(split(both)[1], "private.example:5000/hosts.toml", PRIVATE)
    configure(ConfigureOptions(both))
    assert PRIVATE.splitlines()[1] in seen(both, "private.example:5000")
    assert MIRROR in seen(both, "private.example:5000")
    assert MIRROR in seen(both, "quay.io")


def test_settings_that_come_later_are_not_hidden_before_the_next_run(both: Path) -> None:
    configure(ConfigureOptions(both))
    put(split(both)[1], "private.example:5000/hosts.toml", PRIVATE)
    assert seen_by_plugin(both, "private.example:5000") == PRIVATE


def test_a_default_that_an_earlier_release_left_in_the_first_directory_moves(both: Path) -> None:
    first, second = split(both)
    put(second, "private.example:5000/hosts.toml", PRIVATE)
    configure(ConfigureOptions(first))
    assert "private" not in seen_by_plugin(both, "private.example:5000")
    configure(ConfigureOptions(both))
    assert "private" in seen_by_plugin(both, "private.example:5000")


@SEEN
def test_the_default_of_an_operator_stays_and_gets_the_mirror(both: Path, seen: Callable[[Path, str], str]) -> None:
    cache = '[host."https://cache.example"]\n'
    put(split(both)[0], "_default/hosts.toml", cache)
    configure(ConfigureOptions(both))
    assert MIRROR in seen(both, "quay.io")
    assert cache in seen(both, "quay.io")
    assert not (split(both)[1] / "_default").exists()


@pytest.mark.parametrize("existing", [(), ("containerd",), ("containerd", "docker")])
def test_cleanup_restores_the_directories(tmp_path: Path, existing: tuple[str, ...]) -> None:
    for name in existing:
        put(tmp_path, f"{name}/certs.d/reg.example/hosts.toml", PRIVATE)
    both = Path(f"{tmp_path}/containerd/certs.d:{tmp_path}/docker/certs.d")
    before = tree(tmp_path)
    assert not any(change.failed for change in configure(ConfigureOptions(both)))
    led = tree(tmp_path)
    assert {change.action for change in configure(ConfigureOptions(both))} == {Action.UNCHANGED}
    assert tree(tmp_path) == led != before
    cleanup(both)
    assert tree(tmp_path) == before


def test_no_combined_directory_is_created_without_the_transfer_service(both: Path) -> None:
    configure(ConfigureOptions(both))
    assert combined_path(split(both)).exists()
    configure(ConfigureOptions(both, transfer_service=False))
    assert not combined_path(split(both)).exists()


@pytest.mark.parametrize("link", [True, False])
def test_the_operators_combined_directory_is_used_and_kept(both: Path, link: bool) -> None:
    combined = combined_path(split(both))
    combined.parent.mkdir(parents=True)
    if link:
        combined.symlink_to(os.path.relpath(split(both)[0], combined.parent))
    else:
        put(combined, "private.example:5000/hosts.toml", PRIVATE)
    before = tree(split(both)[0].parent)
    configure(ConfigureOptions(both))
    assert MIRROR in seen_by_transfer_service(both, "quay.io")
    assert {change.action for change in configure(ConfigureOptions(both))} == {Action.UNCHANGED}
    cleanup(both)
    assert tree(split(both)[0].parent) == before


def test_the_links_follow_the_directories(both: Path) -> None:
    first = split(both)[0]
    file = put(first, "old.example/hosts.toml", PRIVATE)
    configure(ConfigureOptions(both))
    file.unlink()
    file.parent.rmdir()
    put(first, "new.example/hosts.toml", PRIVATE)
    configure(ConfigureOptions(both))
    links = {each.name for each in combined_path(split(both)).iterdir() if each.is_symlink()}
    assert links == {"new.example", "_default"} == set(in_force(split(both)))
