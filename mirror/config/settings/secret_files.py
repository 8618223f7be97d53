"""Finds secret files that every local user can read or change.

For example, a user who can read the cluster secret can join the cluster and pull private images.
"""

import stat
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from mirror.config.settings.settings import Settings


def exposed_files(settings: Settings) -> list[Path]:
    """The files with secrets that every user of this machine can read or change. Blocks."""
    return [file for file in dict.fromkeys(_secret_files(settings)) if _is_exposed(file)]


def _secret_files(settings: Settings) -> Iterator[Path]:
    logins = settings.registry_auth_file, settings.prefetch_auth_file, settings.job_auth_file, settings.cache_auth_file
    for file in (settings.secret_file, settings.page_token_file, settings.peer_key, *logins):
        if file is not None:
            yield file
    for registry in settings.registries.values():
        for endpoint in registry.endpoints:
            yield from (key or certificate for certificate, key in endpoint.client_certificates)


def _is_exposed(file: Path) -> bool:
    """Whether other users can read or write the file, and can traverse all directories above it."""
    try:
        real = file.resolve(strict=True)
        others = real.stat().st_mode & (stat.S_IROTH | stat.S_IWOTH)
        return bool(others) and all(directory.stat().st_mode & stat.S_IXOTH for directory in real.parents)
    except OSError:
        return False  # the code that reads the file reports the error
