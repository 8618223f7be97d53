"""Finds a manifest among stored objects, for an image that has no name in the store.

A store keeps no media types, and may have many thousands of objects. So the search opens only small files, and ends at
the first manifest.
"""

from contextlib import suppress
from typing import TYPE_CHECKING

from mirror.core.content.manifest import descriptors
from mirror.core.oci import SMALL_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from mirror.core.oci import Digest


def find_manifest(objects: Iterable[Digest], file_of: Callable[[Digest], Path]) -> Digest | None:
    """Return the first of `objects` that lists other objects, or None. Blocks."""
    for digest in objects:
        file = file_of(digest)
        with suppress(OSError, ValueError):
            if file.stat().st_size <= SMALL_BYTES_MAX and descriptors(file.read_bytes()):
                return digest
    return None
