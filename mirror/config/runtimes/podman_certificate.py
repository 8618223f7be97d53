"""Makes podman, skopeo, Buildah and CRI-O trust the agent's certificate at the agent's ports.

These clients trust the `*.crt` files in `certs.d/HOST:PORT`. If the file is missing or outdated, the handshake fails
and they use the registry. The first line of our file records how many directories were created for it.

Source: containers-certs.d(5).
"""

import re
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.atomic_files import (
    Action,
    Change,
    FileTextError,
    create,
    guarded,
    missing_directories,
    read,
    remove,
    replace,
)

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path

NAME: Final = "skvaller.crt"
_HEAD: Final = "# Made by `skvaller configure`, made-directories={}.\n"
_MADE: Final = re.compile(r"# Made by `skvaller configure`, made-directories=(\d{1,3})\.\n")


def reads_certificates(main: Path) -> bool:
    """Whether the clients look for certificates beside the registries.conf `main`."""
    return main.absolute().parent.match("/etc/containers") or main.absolute().parent.match(".config/containers")


def trusted(main: Path) -> dict[str, str]:
    """Return the certificate that we have written for each address."""
    return {file.parent.name: certificate for file, (_, certificate) in _our_files(main).items()}


def trust(main: Path, addresses: Collection[str], certificate: str) -> list[Change]:
    """Write the certificate for each of `addresses`, and return the changes."""
    files = [main.absolute().parent / "certs.d" / address / NAME for address in sorted(addresses)]
    changes = [guarded(file, partial(_write, file, certificate)) for file in files]
    return [change for change in changes if change.action is not Action.UNCHANGED]


def distrust(main: Path, keep: Collection[str] = ()) -> list[Change]:
    """Remove our certificates, except for the addresses in `keep`."""
    # The file for which most directories were created goes last, so that they are empty by then.
    files = sorted(_our_files(main).items(), key=lambda each: each[1])
    return [guarded(file, partial(_remove, file, made)) for file, (made, _) in files if file.parent.name not in keep]


def _our_files(main: Path) -> dict[Path, tuple[int, str]]:
    """Return the number of directories that were created for each of our files, and its certificate."""
    found = {}
    for file in (main.absolute().parent / "certs.d").glob(f"*/{NAME}"):
        with suppress(FileTextError, OSError):
            if made := _MADE.match(text := read(file) or ""):
                found[file] = int(made[1]), text[made.end() :]
    return found


def _write(file: Path, certificate: str) -> Change:
    old = read(file)
    made = _MADE.match(old or "")
    new = _HEAD.format(made[1] if made else len(missing_directories(file))) + certificate
    if new == old:
        return Change(file, Action.UNCHANGED)
    (create if old is None else replace)(file, new)
    return Change(file, Action.CREATED if old is None else Action.CHANGED)


def _remove(file: Path, directories: int) -> Change:
    remove(file, directories)
    return Change(file, Action.REMOVED)
