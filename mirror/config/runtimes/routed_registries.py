"""Finds out from the hosts.toml files for which registries this node's runtime asks the agent."""

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from mirror.config.runtimes.certs_dirs import DEFAULT_DIRECTORY, FILE_NAME, in_force, split
from mirror.config.runtimes.existing_hosts import FILE_BYTES_MAX
from mirror.config.runtimes.hosts_syntax import read_hosts_file
from mirror.config.settings.low_ports import low_port
from mirror.config.settings.toml_lines import TOML_ERRORS, parse_toml
from mirror.core.oci import DOCKER_HUB

if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from pathlib import Path


def bypassing(registries: Collection[str], config_path: Path, port: int, *, docker: bool) -> set[str]:
    """Return those `registries` from which the runtime pulls without asking the agent at `port`. Blocks.

    If no file lists the agent, the runtime is configured where the agent cannot see it. Docker then has a mirror only
    for Docker Hub, and containerd is assumed to have one for all registries. A file that containerd ignores
    routes nothing, even if it lists the agent.
    """
    try:
        directories = in_force(split(config_path))
    except OSError:
        directories = {}
    if not any(_lists_agent(each, port, parse_toml) for each in directories.values()):
        return set(registries) - {DOCKER_HUB} if docker else set()

    def is_routed(registry: str) -> bool:
        names = (re.sub(r":(\d+)$", r"_\1_", registry), registry, DEFAULT_DIRECTORY)  # in containerd's order
        return next((_lists_agent(directories[name], port) for name in names if name in directories), False)

    return {each for each in registries if not is_routed(each)}


def _lists_agent(directory: Path, port: int, parse: Callable[[str], dict[str, Any]] = read_hosts_file) -> bool:
    with suppress(OSError, ValueError, TypeError, *TOML_ERRORS), (directory / FILE_NAME).open("rb") as file:
        document = parse(file.read(FILE_BYTES_MAX).decode())
        urls = document.get("server", ""), *document.get("host", ())
        return any(urlsplit(str(url)).port in {port, low_port(port)} for url in urls)
    return False
