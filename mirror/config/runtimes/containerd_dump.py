"""Asks the node's own containerd program how it reads its configuration, without starting the daemon.

`mirror.config.runtimes.containerd_config` is only a model of containerd, and a wrong file keeps containerd from
starting.

If the `containerd` on `PATH` has the running version and rejects the edited files, `skvaller configure` restores
them and fails.

The dump of containerd 2.0 is incomplete, so with that version the only check is that it accepts the files.
"""

import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.containerd_config import effective
from mirror.config.settings.toml_lines import TOML_ERRORS, parse_toml

if TYPE_CHECKING:
    from mirror.config.runtimes.containerd_config import Version

RUN_S_MAX: Final = 10.0
"""The timeout for one run of containerd."""


def installed_version() -> str:
    """Return the version of the containerd on PATH, such as `v2.1.4`, or "" if it is unknown. Blocks."""
    result = _run("--version")
    # The output is "containerd <module> <version> <revision>".
    return "".join(result.stdout.split()[2:3]) if result and not result.returncode else ""


def objection(file: Path, version: Version, config_path: Path) -> str:
    """Return why the containerd on PATH rejects `file`, or would not use `config_path` with it. Blocks.

    The result is empty if containerd has no objection, and also if it cannot be run.
    """
    result = _run("--config", str(file.absolute()), "config", "dump")
    if result is None or result.returncode < 0:
        return ""
    if result.returncode:
        return "containerd rejects its configuration: " + result.stderr.strip().rpartition("\n")[2]
    if version[:2] == (2, 0):  # its dump can lack the settings that the daemon migrates from older tables
        return ""
    try:
        found = ":".join(map(str, effective([(file, parse_toml(result.stdout))], version).config_path))
    except TOML_ERRORS:
        return ""
    return "" if Path(found) == config_path else f'`containerd config dump` shows config_path = "{found}"'


def _run(*arguments: str) -> subprocess.CompletedProcess[str] | None:
    command = ["containerd", *arguments]
    try:
        # Older versions expand imports in their working directory, which is the root under an init system.
        return subprocess.run(command, capture_output=True, errors="replace", timeout=RUN_S_MAX, cwd="/", check=False)  # noqa: S603
    except OSError, subprocess.SubprocessError:
        return None
