"""Wherever `configure` or `cleanup` is killed, the next run repairs the files, and `cleanup` restores them."""

import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from mirror.config.runtimes import containerd, podman
from mirror.config.runtimes.containerd import ConfigureOptions
from mirror.config.runtimes.podman import RegistriesConf
from tests.unit.config.runtimes.file_trees import put, tree

STEPS = ("write", "fsync", "replace", "rename", "unlink", "rmdir", "mkdir")
"""The calls that change the disk. The process is killed right after the n-th of them."""

KILLED = 137


def work(root: Path) -> None:
    """A `skvaller configure` that creates directories, changes one file and restores another."""
    containerd.configure(ConfigureOptions(root / "etc/certs.d", registries={"new.example": None}))
    containerd.configure(ConfigureOptions(root / "etc/new/deep/certs.d", registries={"docker.io": None}))
    podman.configure(RegistriesConf(root / "etc/containers/registries.conf", "http://127.0.0.1:29990", ["docker.io"]))


def undo(root: Path) -> None:
    """All that `skvaller cleanup` does."""
    containerd.cleanup(root / "etc/certs.d")
    containerd.cleanup(root / "etc/new/deep/certs.d")
    podman.cleanup(root / "etc/containers/registries.conf")


def killed_after(number: int, doing: Callable[[Path], None], root: Path) -> bool:
    """Do the work in a process that is killed after a number of steps, and return whether it was killed."""
    child = os.fork()
    if child == 0:
        left = number

        def counting(function: Callable[..., object]) -> Callable[..., object]:
            def call(*arguments: object, **options: object) -> object:
                nonlocal left
                result = function(*arguments, **options)
                left -= 1
                if left < 0:
                    os.kill(os.getpid(), signal.SIGKILL)
                return result

            return call

        for step in STEPS:
            setattr(os, step, counting(getattr(os, step)))
        try:
            doing(root)
        finally:
            os._exit(0)
    _, status = os.waitpid(child, 0)
    return os.waitstatus_to_exitcode(status) == -signal.SIGKILL


@pytest.mark.slow
@pytest.mark.parametrize("doing", [work, undo], ids=["configure", "cleanup"])
def test_the_next_run_repairs_whatever_a_killed_run_left(tmp_path: Path, doing: Callable[[Path], None]) -> None:
    before = tmp_path / "before"
    put(before, "etc/certs.d/reg.example/hosts.toml", 'server = "https://reg.example"')
    put(before, "etc/containers/registries.conf", '[[registry]]\nprefix = "docker.io"\n')
    original = tree(before)
    done = tmp_path / "done"
    shutil.copytree(before, done, symlinks=True)
    work(done)
    configured = tree(done)
    kills = 0
    while True:
        root = tmp_path / f"root{kills}"
        shutil.copytree(before if doing is work else done, root, symlinks=True)
        was_killed = killed_after(kills, doing, root)
        if doing is work:
            again = tmp_path / f"again{kills}"
            shutil.copytree(root, again, symlinks=True)
            work(again)
            assert tree(again) == configured, f"killed after {kills} steps"
        undo(root)
        assert tree(root) == original, f"killed after {kills} steps"
        if not was_killed:
            break
        kills += 1
    assert kills >= 5
