"""Builds the image of k8s/Dockerfile as for a release (k8s/build-image), on a local Debian base without a registry.

debootstrap creates the base once, and it stays in buildah's storage. The image is removed when the tests end.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tests.k8s.tools import ROOT, require

if TYPE_CHECKING:
    from collections.abc import Iterator

BASE: Final = "localhost/skvaller-tests/python:bookworm-without-bytecode"
IMAGE: Final = f"localhost/skvaller-tests/skvaller:{os.getpid()}"
"""Each test process builds and removes its own image."""
PACKAGES: Final = "ca-certificates,python3,python3-venv"
CERTIFICATES: Final = Path("/etc/ssl/certs/ca-certificates.crt")
STEP_S_MAX: Final = 900


@dataclass(frozen=True)
class Image:
    """A built image, mounted at `root`, with what its configuration says."""

    root: Path
    entrypoint: list[str]
    environment: list[str]


@contextmanager
def built_image() -> Iterator[Image]:
    """Build the image and mount it."""
    require(buildah="apt-get install buildah", debootstrap="apt-get install debootstrap")
    if subprocess.run(["buildah", "inspect", "--type", "image", BASE], capture_output=True, check=False).returncode:
        _build_base()
    # Without systemd and cgroups of its own, buildah can only change the root directory.
    options = ("--isolation", "chroot", "--quiet", "--build-arg", f"BASE={BASE}")
    _run(str(ROOT / "k8s" / "build-image"), IMAGE, *options)
    configuration = json.loads(_run("buildah", "inspect", "--type", "image", IMAGE))["OCIv1"]["config"]
    container = _run("buildah", "from", "--pull-never", IMAGE)
    try:
        root = Path(_run("buildah", "mount", container))
        yield Image(root, configuration["Entrypoint"], configuration["Env"])
    finally:
        _run("buildah", "rm", container)
        _run("buildah", "rmi", IMAGE)


def export_image(layout: Path) -> None:
    """Write the built image into an OCI image layout, as `agent`. Compressing it would take longer than a test."""
    _run("buildah", "push", "--quiet", "--disable-compression", IMAGE, f"oci:{layout}:agent")


def _build_base() -> None:
    """A Debian with Python, in which pip trusts what this machine trusts. Like the official image, without bytecode."""
    directory = Path(tempfile.mkdtemp(prefix="skvaller-base-"))
    try:
        _run("debootstrap", "--variant=minbase", f"--include={PACKAGES}", "bookworm", str(directory))
        for bytecode in directory.rglob("*.pyc"):
            bytecode.unlink()
        shutil.copy(CERTIFICATES, directory / CERTIFICATES.relative_to("/"))
        (directory / "etc" / "pip.conf").write_text(f"[global]\ncert = {CERTIFICATES}\n")
        container = _run("buildah", "from", "scratch")
        _run("buildah", "copy", "--quiet", container, str(directory), "/")
        _run("buildah", "config", "--env", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", container)
        _run("buildah", "commit", "--quiet", "--rm", container, BASE)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _run(*command: str) -> str:
    """Run a command, and return its output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=STEP_S_MAX, check=False)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()
