"""Checks that the machine has the programs and privileges that a test needs.

If something is missing, the test is skipped with a message that says what to install. With `CI` set in the environment
it fails instead, because a skipped test would go unnoticed there.
"""

import importlib
import os
import shutil
from typing import Any, NoReturn

import pytest

from tests.lab.cache import FetchError

PACKAGES = {
    "chromium": "chromium",
    "containerd": "containerd",
    "ctr": "containerd",
    "docker-registry": "docker-registry",
    "ip": "iproute2",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.xfs": "xfsprogs",
    "nft": "nftables",
    "nginx": "nginx-light",
    "nsenter": "util-linux",
    "podman": "podman",
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "runc": "runc",
    "setpriv": "util-linux",
    "skopeo": "skopeo",
    "systemctl": "systemd",
    "systemd-analyze": "systemd",
    "tc": "iproute2",
    "tinyproxy": "tinyproxy-bin",
    "umount": "mount",
    "unshare": "util-linux",
}
"""The Debian package of each program."""


def require(*programs: str, root: bool = False) -> None:
    """Skip the test, or fail it on CI, if a program is missing or `root` is required and the user is not root."""
    missing = sorted({PACKAGES.get(program, program) for program in programs if shutil.which(program) is None})
    reasons = [f"apt-get install {' '.join(missing)}"] if missing else []
    if root and os.geteuid() != 0:
        reasons.append("run the tests as root")
    if not reasons:
        return
    skip_or_fail(f"this test needs more than the machine has: {'; '.join(reasons)}")


def require_containerd() -> None:
    """Put the lab's containerd first on PATH. If it cannot be fetched, skip the test, or fail it on CI."""
    # `python -m` warns about a module that its package has already imported.
    from tests.lab.fetch_containerd import choose  # noqa: PLC0415

    try:
        choose()
    except FetchError as error:
        skip_or_fail(f"containerd 2.1 or later is not on PATH and cannot be fetched (see --containerd): {error}")


def require_module(name: str) -> Any:
    """Import a module. If it is missing, skip the tests that need it, or fail them on CI."""
    return importlib.import_module(name) if os.environ.get("CI") else pytest.importorskip(name)


def skip_or_fail(reason: str) -> NoReturn:
    """Skip a test that this machine cannot run, or fail it on CI."""
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)
