"""Configures the agent's service with the HTTP proxy that the container runtime uses.

The variables go into a file that only root can read, because a proxy's URL may contain a password and `systemctl show`
prints a unit's own variables to every user. Their names are in lower case, so that upper-case variables which an
operator sets for the service take precedence (`mirror.upstream.proxies`).

Source: systemd.exec(5), "EnvironmentFile"; Docker's manual, "Daemon proxy configuration".
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from mirror.config.installation.record import SECRET_MODE
from mirror.config.runtimes import processes
from mirror.config.runtimes.atomic_files import Action, Change
from mirror.config.runtimes.docker_config import find_dockerd
from mirror.config.settings.installed import SETTINGS_FILE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from mirror.config.installation.detection import Machine
    from mirror.config.installation.record import Record

PROXY_FILE: Final = SETTINGS_FILE.with_name("proxy.env")
_NAMES: Final = ("http_proxy", "https_proxy", "no_proxy")
_HEAD: Final = "# The container runtime's proxy. `skvaller install` renews this file, unless you have edited it.\n"


def runtime_proxy(machine: Machine, containerd_socket: Path) -> dict[str, str] | None:
    """The proxy variables of the runtime that pulls here: empty if it has no proxy, None if it cannot be inspected."""
    found = []
    if not machine.docker_only:
        with suppress(OSError):
            found.append(read_proxy(processes.environment(processes.listener(containerd_socket))))
    if machine.docker is not None and (dockerd := find_dockerd()):
        with suppress(OSError):
            found.append(read_proxy(processes.environment(dockerd[0]), machine.docker_config.proxies))
    elif machine.docker_installed and not any(found):
        return None
    return next(filter(None, found), {}) if found else None


def read_proxy(environment: Mapping[str, str], daemon_json: Mapping[str, str] | None = None) -> dict[str, str]:
    """The variables that apply in a Go program; empty without a proxy. Docker's own settings take precedence."""
    settings = daemon_json or {}
    values = {
        name: settings.get(name.replace("_", "-")) or environment.get(name.upper()) or environment.get(name, "")
        for name in _NAMES
    }
    return (
        {name: value for name, value in values.items() if value}
        if values["http_proxy"] or values["https_proxy"]
        else {}
    )


def write_proxy(
    record: Record, variables: Mapping[str, str], seeds: Iterable[str], file: Path = PROXY_FILE
) -> Change | None:
    """Write the file, or remove it if there are no `variables`. Seed pages are still read without the proxy."""
    if file.exists() and not record.is_ours(file):
        return Change(file, Action.SKIPPED, "you have edited it")
    if not variables:
        return record.remove(file)
    pages = [urlsplit(seed).hostname for seed in seeds if seed.startswith(("http://", "https://"))]
    variables = {**variables, "no_proxy": ",".join(filter(None, [variables.get("no_proxy"), *pages]))}
    text = _HEAD + "".join(f"{name}={_quoted(value)}\n" for name, value in variables.items())
    return record.write(file, text.encode(errors="surrogateescape"), SECRET_MODE)


def _quoted(value: str) -> str:
    return '"' + re.sub(r'["\\`$]', r"\\\g<0>", value) + '"'
