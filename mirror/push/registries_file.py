"""The file in which an agent lists the registries that have pushed images, one on each line.

containerd takes no patterns, and the agent cannot write to containerd's directories. So `skvaller configure` reads from
this file which names of a pattern in `push_registries` must never fall back. A registry stays listed for as long as the
setting covers it, also after its images are removed.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.oci import InvalidReferenceError, parse_registry
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from collections.abc import Container, Iterable
    from pathlib import Path

    from mirror.push.catalog import Catalog

CHECK_S: Final = 0.5

log = logging.getLogger("mirror.push")


def registries_file(epoch_file: Path) -> Path:
    """Where the agent with this epoch file lists the registries."""
    return epoch_file.with_name(f"{epoch_file.name}.registries")


def read_registries(file: Path) -> list[str]:
    """The valid names in the file; none if it cannot be read, so that it never keeps the mirror from being set up."""
    names = []
    with suppress(OSError):
        for line in file.read_text(errors="replace").split():
            with suppress(InvalidReferenceError):
                names.append(parse_registry(line))
    return names


async def keep_registries(file: Path, catalog: Catalog, accepted: Container[str]) -> None:
    """Add each `accepted` registry of the catalog to the file and remove all others, until cancelled."""
    written = set(await in_thread(read_registries, file))
    wanted, revision, has_warned = written, -1, False
    while True:
        if revision != catalog.revision:
            revision = catalog.revision
            known = wanted | {name.repository.registry for name in catalog.winners}
            wanted = {each for each in known if each in accepted}
        if wanted != written:
            try:
                await in_thread(_write, file, wanted)
            except OSError as error:
                if not has_warned:
                    log.warning("%s: %s; the runtime may fall back for %s", file, error, ", ".join(wanted - written))
                has_warned = True
            else:
                written, has_warned = wanted, False
        await asyncio.sleep(CHECK_S)


def _write(file: Path, names: Iterable[str]) -> None:
    new = file.with_name(f"{file.name}.new")
    new.write_text("".join(f"{name}\n" for name in sorted(names)))
    new.replace(file)
