"""Configures the agent's service with the HTTP proxy that the container runtime uses.

The proxy variables go into a file that only root can read. A proxy's URL may contain a password, and `systemctl show`
would print variables in the unit itself to every user. The variables' names are written in lower case. An operator can
override them by setting upper-case variables for the service (`mirror.upstream.proxies`).

Source: systemd.exec(5), "EnvironmentFile"; Docker's manual, "Daemon proxy configuration".
"""

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from mirror.config.installation.record import SECRET_MODE
from mirror.config.runtimes import processes
from mirror.config.runtimes.atomic_files import Action, Change
from mirror.config.runtimes.docker_config import find_dockerd
from mirror.config.settings.installed import SETTINGS_FILE
from mirror.core.paths import exists

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from mirror.config.installation.detection import Machine
    from mirror.config.installation.record import Record

PROXY_FILE: Final = SETTINGS_FILE.with_name("proxy.env")
_NAMES: Final = ("http_proxy", "https_proxy", "no_proxy")
_HEAD: Final = "# The container runtime's proxy. `skvaller install` renews this file, unless you have edited it.\n"


def runtime_proxy(machine: Machine, containerd_socket: Path) -> dict[str, str] | None:
    """Return the proxy variables of the runtime that pulls on this machine. The result is:

    - the variables, if containerd or Docker has a proxy. If both have one, containerd's is used.
    - empty, if the runtimes that could be inspected have no proxy.
    - None, if that is unknown. Either no runtime could be inspected, or no proxy was found and an installed Docker does
      not respond.
    """
    found = []  # the variables of each runtime that could be inspected; empty for one without a proxy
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
    """Return the proxy variables that a runtime with this `environment` uses; empty if it has no proxy.

    As in all Go programs, upper-case variables take precedence over lower-case ones. `daemon_json` has Docker's own
    proxy settings, which take precedence over both.
    """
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
    """Write the proxy file, or remove it if there are no `variables`. A file that the operator edited is skipped.

    The hosts of those `seeds` that are URLs are added to `no_proxy`, so that the agent reaches them directly.
    """
    if exists(file) and not record.is_ours(file):
        return Change(file, Action.SKIPPED, "you have edited it")
    if not variables:
        return record.remove(file)
    seed_hosts = [urlsplit(seed).hostname for seed in seeds if seed.startswith(("http://", "https://"))]
    variables = {**variables, "no_proxy": ",".join(filter(None, [variables.get("no_proxy"), *seed_hosts]))}
    text = _HEAD + "".join(f"{name}={_quoted(value)}\n" for name, value in variables.items())
    return record.write(file, text.encode(errors="surrogateescape"), SECRET_MODE)


def _quoted(value: str) -> str:
    return '"' + re.sub(r'["\\`$]', r"\\\g<0>", value) + '"'
