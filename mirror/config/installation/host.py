"""Inspects the machine for an installation: its address, the path of this program, and systemd."""

import grp
import math
import os
import pwd
import stat
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from mirror.config.settings.own_address import source_addresses
from mirror.core.paths import exists, is_dir

BOOTED: Final = Path("/run/systemd/system")
"""This directory exists if systemd is the running init system (sd_booted(3))."""
TEMPORARY: Final = (Path("/tmp"), Path("/var/tmp"))  # noqa: S108
HIDDEN: Final = (Path("/home"), Path("/root"), Path("/run/user"), Path("/etc/ssh"), *TEMPORARY)
"""The directories that `ProtectHome`, `InaccessiblePaths` and `PrivateTmp` hide from the service."""
ANYWHERE: Final = "192.0.2.1"
"""A documentation address (RFC 5737), used to look up the default route. Nothing is sent to it."""
OTHERS: Final = (
    "Put the program where the service can use it. Run this as root in a clone: "
    "python3 -m venv .uv && .uv/bin/pip install uv && "
    "UV_PYTHON_INSTALL_DIR=/opt/uv-python .uv/bin/uv venv --clear --managed-python --seed /opt/skvaller && "
    "/opt/skvaller/bin/pip install ."
)
"""The advice that is printed if the service cannot use this program.

uv downloads the Python of `.python-version`. One that the machine already has may be the cause of the trouble.
"""


def has_systemd() -> bool:
    """Whether systemd runs on this machine."""
    return is_dir(BOOTED)


def systemctl(*words: str) -> str:
    """Run systemctl. Returns its error message, or "" on success."""
    try:
        done = subprocess.run(["systemctl", *words], capture_output=True, text=True, timeout=120, check=False)  # noqa: S603, S607
    except (OSError, subprocess.SubprocessError) as error:
        return str(error)
    return (done.stderr.strip() or f"exit status {done.returncode}") if done.returncode else ""


def started_at(service: str) -> float:
    """Return when a service's process started, in seconds of Unix time; infinity if it has not, or if unknown."""
    command = ["systemctl", "show", "--value", "--property=ExecMainStartTimestampMonotonic", service]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True)  # noqa: S603
        since_boot_s = int(done.stdout) / 1e6
    except OSError, subprocess.SubprocessError, ValueError:
        return math.inf
    return time.time() - time.monotonic() + since_boot_s if since_boot_s else math.inf


def own_address(toward: str = "") -> str:
    """Return the source address of the route to the seed `toward`, or of the default route; "" if there is no route.

    The agent and `skvaller install` do not call this. They use `mirror.config.settings.own_address.detect`.
    """
    return next(iter(source_addresses(toward.rpartition(":")[0].strip("[]") or ANYWHERE)), "")


def program() -> Path:
    """Return the path of this installation's `skvaller` command."""
    return Path(sys.executable).parent / "skvaller"


def hidden_by(path: Path) -> Path | None:
    """Return the directory that hides a path from the service, or None if the service can see it."""
    return next((directory for directory in HIDDEN if path.is_relative_to(directory)), None)


def why_unusable(file: Path) -> str:
    """Return why a service that runs as root cannot or should not run the program `file`, or "" if it can.

    The service must be able to see the program and its Python installation. No user other than root may have write
    access to them, because that user could then run code as root.
    """
    if not exists(file):
        return f"{file} does not exist"
    for path in (file, Path(sys.executable), Path(sys.prefix), Path(sys.base_prefix)):
        real = path.resolve()
        if hidden := hidden_by(real):
            return f"{real} is below {hidden}, which the service does not see"
        for each in (real, *real.parents):
            if _others_can_change(each):
                return f"users other than root can change {each}"
    return ""


def _others_can_change(path: Path) -> bool:
    status = path.stat()
    writers = 0 if status.st_mode & stat.S_ISVTX else status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    # conda's files are writable by their group. With an ACL, that bit stands for further users too.
    if writers == stat.S_IWGRP and status.st_gid == 0 and "system.posix_acl_access" not in os.listxattr(path):
        has_members = any(user.pw_uid != 0 and user.pw_gid == 0 for user in pwd.getpwall())
        writers = has_members or bool(set(grp.getgrgid(0).gr_mem) - {"root"})
    return status.st_uid != 0 or bool(writers)
