"""Replaces an earlier certificate of the agent in the runtimes' files, and changes nothing else in them.

After a lost key, the handshake fails. Most pulls then use the registry, but those of pushed names have no other host.
"""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from mirror.config.runtimes import podman_certificate
from mirror.config.runtimes.agent_key import HOSTS
from mirror.config.runtimes.atomic_files import Action, Change, FileTextError, guarded, read, replace
from mirror.config.runtimes.certs_dirs import FILE_NAME, split
from mirror.config.runtimes.hosts_toml import certificate_list, certificate_of, hosts_of, with_certificate_list
from mirror.config.runtimes.shared_hosts import locked, with_own
from mirror.core.addresses import host_port

if TYPE_CHECKING:
    from collections.abc import Callable, Collection


def renew_certificates(
    config_path: Path, registries_conf: Path, ports: Collection[int], certificate: Callable[[], str]
) -> list[Change]:
    """Put the agent's certificate into each file that expects another one at one of its `ports`. Blocks.

    `certificate` is called only if some file expects one, because it may have to make a key.
    """
    addresses = {host_port(host, port) for host in HOSTS for port in ports}
    files = {Path(os.path.realpath(each)) for root in split(config_path) for each in root.glob(f"*/{FILE_NAME}")}
    checking = sorted(file for file in files if _checks(file, addresses))
    trusting = addresses.intersection(podman_certificate.trusted(registries_conf))
    if not checking and not trusting:
        return []
    current = certificate()
    with locked(split(config_path)[0]):
        changes = [guarded(file, partial(_renew, file, current)) for file in checking]
    changes += podman_certificate.trust(registries_conf, trusting, current)
    return [change for change in changes if change.action is not Action.UNCHANGED]


def _checks(file: Path, addresses: Collection[str]) -> bool:
    """Whether a hosts.toml has our block, with a certificate for one of `addresses`."""
    with suppress(FileTextError, OSError):
        text = read(file) or ""
        if certificate_of(text):
            return any(f"https://{address}" in (hosts_of(text) or ()) for address in addresses)
    return False


def _renew(file: Path, certificate: str) -> Change:
    text = read(file) or ""
    if not certificate_of(text) or certificate in certificate_of(text):
        return Change(file, Action.UNCHANGED)
    replace(file, with_certificate_list(text, with_own(certificate_list(text), certificate)))
    return Change(file, Action.CHANGED)
