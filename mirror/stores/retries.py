"""Recognizes the objects that a runtime reads again, as it does when a damaged file has failed its pull.

A store hashes only those objects, so a pull that works at its first attempt costs no hashing.
"""

from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

if TYPE_CHECKING:
    from collections.abc import Iterable

    from mirror.core.oci import Digest

RETRY_S_MIN: Final = 3.0
"""Reads within this time belong to one attempt. A kubelet waits at least ten seconds after a failed pull."""
RETRY_S_MAX: Final = 1800.0
"""How long a read is remembered. That covers a slow pull and the kubelet's longest back-off, which is five minutes."""
OBJECTS_MAX: Final = 2048


class Retries:
    """The objects that were recently read once."""

    def __init__(self) -> None:
        self._read_at: FIFOCache[Digest, float] = FIFOCache(OBJECTS_MAX)

    def note(self, digest: Digest, now: float) -> bool:
        """Record a read, and return whether it is a retry. The read after a retry counts as a first one."""
        age_s = now - self._read_at.setdefault(digest, now)
        if age_s > RETRY_S_MAX:
            self._read_at[digest] = now
        elif age_s >= RETRY_S_MIN:
            del self._read_at[digest]
            return True
        return False

    def forget(self, digests: Iterable[Digest]) -> None:
        """Forget the reads of a pull that has succeeded."""
        for digest in digests:
            self._read_at.pop(digest, None)
