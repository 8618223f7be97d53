"""What an installation needs to know of the machine: its address, where this program is, and whether systemd runs."""

from __future__ import annotations

import math
import stat
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from mirror.config.settings.own_address import source_addresses

BOOTED: Final = Path("/run/systemd/system")
"""It is there if systemd is the init system that runs (sd_booted(3))."""
TEMPORARY: Final = (Path("/tmp"), Path("/var/tmp"))  # noqa: S108
HIDDEN: Final = (Path("/home"), Path("/root"), Path("/run/user"), *TEMPORARY)
"""What the service does not see: `ProtectHome` and `PrivateTmp` in its unit."""
ANYWHERE: Final = "192.0.2.1"
"""An address for examples (RFC 5737): the way there is the way to most others. Nothing is sent."""
OTHERS: Final = (
    "Put the program where the service can use it: python3 -m venv /opt/skvaller && /opt/skvaller/bin/pip install ."
)


def has_systemd() -> bool:
    """Whether systemd runs on this machine."""
    return BOOTED.is_dir()


def systemctl(*words: str) -> str:
    """Run systemctl; returns what went wrong, "" when nothing did."""
    try:
        done = subprocess.run(["systemctl", *words], capture_output=True, text=True, timeout=120, check=False)  # noqa: S603, S607
    except (OSError, subprocess.SubprocessError) as error:
        return str(error)
    return (done.stderr.strip() or f"exit status {done.returncode}") if done.returncode else ""


def started_at(service: str) -> float:
    """When the process of a service began, in seconds of Unix time; infinity when none did, or nobody says."""
    command = ["systemctl", "show", "--value", "--property=ExecMainStartTimestampMonotonic", service]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True)  # noqa: S603
        since_boot_s = int(done.stdout) / 1e6
    except (OSError, subprocess.SubprocessError, ValueError):
        return math.inf
    return time.time() - time.monotonic() + since_boot_s if since_boot_s else math.inf


def own_address(toward: str = "") -> str:
    """The source address of the route to one seed, or of the default route; "" if there is none. The agent and
    `install` use `mirror.config.settings.own_address.detect`."""
    return next(iter(source_addresses(toward.rpartition(":")[0].strip("[]") or ANYWHERE)), "")


def program() -> Path:
    """The command `skvaller` of this installation."""
    return Path(sys.executable).parent / "skvaller"


def hidden_by(path: Path) -> Path | None:
    """The directory above it that the service does not see; None when it sees the path."""
    return next((place for place in HIDDEN if path.is_relative_to(place)), None)


def trouble_with(file: Path) -> str:
    """Why a service of root's cannot use the program, or should not; "" when it can."""
    if not file.exists():
        return f"{file} does not exist"
    for path in (file, Path(sys.executable), Path(sys.prefix), Path(sys.base_prefix)):
        real = path.resolve()
        if hidden := hidden_by(real):
            return f"{real} is below {hidden}, which the service does not see"
        for each in (real, *real.parents):
            status = each.stat()
            shared = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not status.st_mode & stat.S_ISVTX
            if status.st_uid != 0 or shared:
                return f"users other than root can change {each}"
    return ""
