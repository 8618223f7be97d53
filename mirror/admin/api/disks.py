"""Reports the agent's directories whose disk has less free space than `mirror.core.disk` requires for writing."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mirror.config.settings.store_choice import LAYOUT
from mirror.core.error_text import describe_error
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from mirror.admin.api.handler import Answer
    from mirror.config.settings.settings import Settings
    from mirror.core.disk import DiskGuard

USEFUL_BYTES_MIN = 1_000_000
"""A directory counts as full if this many bytes cannot be written to it, because then not even a small layer fits."""


def answer_disks(guard: DiskGuard, settings: Settings) -> Answer:
    """Return the handler of `/-/api/disks`.

    In its response, `full` lists the full directories. Each entry has the name of the `setting`, the `directory`, and
    the `reason` why nothing can be written.
    """
    names = ["spool_dir", *["layout_dir"] * (settings.store == LAYOUT), *["push_dir"] * settings.push]

    def full() -> list[dict[str, str]]:
        found = []
        for name in names:
            try:
                guard.check(getattr(settings, name), USEFUL_BYTES_MIN)
            except OSError as error:
                found.append(
                    {"setting": name, "directory": str(getattr(settings, name)), "reason": describe_error(error)}
                )
        return found

    async def answer(_query: object) -> object:
        return {"full": await in_thread(full)}

    return answer
