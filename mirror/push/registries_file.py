"""The file in which an agent lists the registries that have pushed images, one on each line.

The runtime must never fall back to the real registry for a pushed image. `push_registries` may contain patterns, but
containerd's configuration needs exact registry names, and the agent cannot write that configuration. So the agent lists
the names here, and `skvaller configure` reads them. A registry stays listed for as long as `push_registries` matches
it, also after its images are removed.
"""

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.line_files import write_lines
from mirror.core.oci import InvalidReferenceError, parse_registry
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from collections.abc import Container
    from pathlib import Path

    from mirror.push.catalog import Catalog

CHECK_S: Final = 0.5
"""How often the catalog is checked for new registries."""

log = logging.getLogger("mirror.push")


def registries_file(epoch_file: Path) -> Path:
    """Return the path of the list. It lies beside `epoch_file`, in which gossip keeps the agent's epoch."""
    return epoch_file.with_name(f"{epoch_file.name}.registries")


def read_registries(file: Path) -> list[str]:
    """Return the valid names in the file.

    An unreadable file counts as empty, so that it cannot fail the mirror's setup.
    """
    names = []
    with suppress(OSError):
        for line in file.read_text(errors="replace").split():
            with suppress(InvalidReferenceError):
                names.append(parse_registry(line))
    return names


async def keep_registries(file: Path, catalog: Catalog, accepted: Container[str]) -> None:
    """Keep the file up to date until cancelled.

    `catalog` has the names of all pushed images, and `accepted` contains the registries that `push_registries` matches.
    An accepted registry is added when it appears in the catalog. A registry is removed only if it is not accepted.
    """
    written = set(await in_thread(read_registries, file))
    wanted = written
    revision = -1
    has_warned = False
    while True:
        if revision != catalog.revision:
            revision = catalog.revision
            known = wanted | {name.repository.registry for name in catalog.winners}
            wanted = {each for each in known if each in accepted}
        if wanted != written:
            try:
                await in_thread(write_lines, file, sorted(wanted))
            except OSError as error:
                if not has_warned:
                    log.warning("%s: %s; the runtime may fall back for %s", file, error, ", ".join(wanted - written))
                has_warned = True
            else:
                written = wanted
                has_warned = False
        await asyncio.sleep(CHECK_S)
