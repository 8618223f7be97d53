"""A real containerd reads files of different format versions as the model says, also after `configure --enable`."""

import subprocess
import tomllib
from itertools import product
from pathlib import Path

import pytest

from mirror.config.runtimes.containerd_config import IMAGES, OLDER, effective, load
from mirror.config.runtimes.containerd_drop_in import disable, enable
from mirror.config.runtimes.containerd_dump import objection
from tests.lab.fetch_containerd import version
from tests.unit.config.runtimes.file_trees import put, tree

pytestmark = pytest.mark.both_containerds
CERTS = Path("/etc/containerd/own.d")


def containerd() -> tuple[int, ...]:
    return tuple(map(int, version().split(".")))


def dump(file: Path) -> tuple[str, dict] | None:
    """Return the CRI plugin's `config_path` and the other settings of all plugins, or None for rejected files."""
    result = subprocess.run(["containerd", "--config", file, "config", "dump"], capture_output=True, check=False)
    if result.returncode:
        return None
    plugins = tomllib.loads(result.stdout.decode())["plugins"]
    return plugins.get(IMAGES, plugins[OLDER])["registry"].pop("config_path"), plugins


def text(declared: int, path: str) -> str:
    table = f'[plugins."{IMAGES if declared > 2 else OLDER}".registry]\nconfig_path = "{path}"\n'
    return f"version = {declared}\n" * bool(declared) + table * bool(path and declared > 1)


def test_enabling_sets_config_path_and_nothing_else_for_any_two_versions(tmp_path: Path) -> None:
    release, usable = containerd(), 0
    versions = (0, 1, 2, 3, 4)[: 3 + (release >= (2, 0)) + (release >= (2, 3))]
    for main, gpu, (main_path, gpu_path) in product(versions, versions, [("/main", ""), ("", "/gpu")]):
        root = tmp_path / f"{main}-{gpu}-{main_path[1:]}"
        file = put(root, "config.toml", f'imports = ["{root}/conf.d/*.toml"]\n{text(main, main_path)}')
        put(root, "conf.d/99-gpu.toml", text(gpu, gpu_path))
        if (before := dump(file)) is None:
            continue
        usable += 1
        original, model = tree(root), effective(load(file, release), release)
        assert before[0] == ("" if model.is_default else ":".join(map(str, model.config_path))), root
        assert not any(
            change.failed for change in enable(file, load(file, release), release, CERTS, objection=lambda: "")
        ), root
        assert dump(file) == (str(CERTS), before[1]), root
        disable(file)
        assert tree(root) == original
    assert usable > len(versions) ** 2


def test_containerd_objects_to_invalid_files_and_to_another_config_path(tmp_path: Path) -> None:
    file = put(tmp_path, "config.toml", text(2, str(CERTS)))
    assert objection(file, containerd(), CERTS) == ""
    assert f'shows config_path = "{CERTS}"' in objection(file, containerd(), Path("/other"))
    file.write_text('version = 2\ndisabled_plugins = ["cri"]\n')
    assert "invalid disabled plugin URI" in objection(file, containerd(), CERTS)
