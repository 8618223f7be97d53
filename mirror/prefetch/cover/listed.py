"""The *listed* images, which get spare copies although no container uses them.

Their names come from the setting `prefetch_copies_images` and from the file that `skvaller workloads` writes
(`mirror.prefetch.cover.workload_list`). If that file vanishes or becomes invalid, its last list still applies.
"""

import logging
import stat
from enum import Enum
from typing import TYPE_CHECKING

from mirror.core.threads import in_thread_or_here
from mirror.prefetch.cover.workload_list import FILE_BYTES_MAX, WorkloadList, WorkloadListError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from mirror.config.settings.settings import Settings
    from mirror.prefetch.cover.secret_findings import SecretFindings

log = logging.getLogger(__name__)


class ListOrigin(Enum):
    """Why an image is listed. If several apply, the first takes precedence."""

    SETTING = "setting"
    CURRENT = "current"
    """A workload would start the image now."""
    GUESSED = "guessed"
    """A container's arguments name the image."""
    EARLIER = "earlier"
    """Only a rollback needs the image."""


class ListedImages:
    """The names of the listed images, and the state of the workloads' list."""

    def __init__(self, settings: Callable[[], Settings]) -> None:
        self._settings = settings
        self._version: tuple[int, ...] = ()
        self.workloads: WorkloadList | None = None
        """The last valid list in `prefetch_workloads_file`."""
        self.problem = ""
        """Why the file cannot be used. Empty if it can, and if it has not been written yet."""

    @property
    def awaits_workloads(self) -> bool:
        """Whether `prefetch_workloads_file` is set, but no list has been read from it."""
        return self._settings().prefetch_workloads_file is not None and self.workloads is None

    @property
    def secrets(self) -> SecretFindings | None:
        """What the list says about the workloads' pull secrets, if its pod may read any."""
        return self.workloads.secrets if self.workloads else None

    @property
    def images(self) -> dict[str, ListOrigin]:
        """The full names, with the most wanted first. The operator's filters have not been applied."""
        images = dict.fromkeys(self._settings().prefetch_copies_images, ListOrigin.SETTING)
        workloads = self.workloads or WorkloadList()
        for origin, names in (
            (ListOrigin.CURRENT, workloads.current),
            (ListOrigin.GUESSED, workloads.guessed),
            (ListOrigin.EARLIER, workloads.earlier),
        ):
            for name in names:
                images.setdefault(name, origin)
        return images

    async def reload(self) -> None:
        """Read `prefetch_workloads_file` if it has changed."""
        path = self._settings().prefetch_workloads_file
        problem = ""
        try:
            self._version, self.workloads = await in_thread_or_here(self._read, path) if path else ((), None)
        except FileNotFoundError:
            problem = "it no longer exists" if self.workloads else ""
        except OSError as error:
            problem = error.strerror or str(error)
        except WorkloadListError as error:
            problem = str(error)
        if problem and problem != self.problem:
            log.warning("the list of the workloads' images is not updated from %s: %s", path, problem)
        self.problem = problem

    def _read(self, path: Path) -> tuple[tuple[int, ...], WorkloadList | None]:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):  # opening a pipe would block
            raise WorkloadListError("it is not a regular file")
        version = status.st_dev, status.st_ino, status.st_ctime_ns, status.st_size
        if version == self._version:
            return version, self.workloads
        with path.open("rb") as file:
            return version, WorkloadList.parse(file.read(FILE_BYTES_MAX + 1))
