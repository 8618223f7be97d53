"""The limits for reading an image archive. They keep `skvaller load` within the memory of the agent's container."""

from __future__ import annotations

from typing import Final

COPY_BYTES: Final = 1024 * 1024
UNPACKED_BYTES_MAX: Final = 1_000_000_000_000
"""The size of the temporary copy of a piped or compressed archive, unless the caller sets a lower limit."""
ENTRIES_MAX: Final = 32_768
"""Files, directories and links. Docker's older format has four for each layer."""
PATH_BYTES_MAX: Final = 1024
HEADER_BYTES_MAX: Final = 64 * 1024
"""All tar headers of one entry: long names, extended attributes and the map of a sparse file."""
HEADERS_BYTES_MAX: Final = 48_000_000
GLOBAL_FIELDS_MAX: Final = 64
"""Fields of global pax headers, which `tarfile` copies for each entry."""
HOLE_BYTES_MAX: Final = 4_000_000_000
SPARSE_PIECES_MAX: Final = 100_000
"""These two are sums over all sparse files."""
LINKS_MAX: Final = 8
"""The length of a chain of links."""
WINDOW_BYTES_MAX: Final = 130 * 1024 * 1024
"""The memory of the xz decompressor, twice what `xz -9` needs. zstd has a similar limit of its own."""
LISTED_MAX: Final = 8192
"""Entries of `index.json` or `manifest.json`."""
JSON_BYTES_MAX: Final = 64_000_000
"""All manifests and configurations. One that is listed twice counts twice, because it is read twice."""
LAYER_BYTES_FREE: Final = 2_000_000_000
LAYER_RATIO_MAX: Final = 1100
"""Layers that are unpacked to verify them may grow by this factor, beyond `LAYER_BYTES_FREE`. gzip reaches 1,032."""

CUT: Final = "the archive is cut off; copy or save it again"


class ArchiveError(Exception):
    """The file is not a usable image archive; the message names the cause."""


class Budget:
    """A sum with a limit. `what` is its unit in the plural, for the message."""

    def __init__(self, limit: int, what: str) -> None:
        self._limit = limit
        self._what = what
        self.left = limit

    def spend(self, amount: int) -> None:
        """Raises `LimitError` once the sum is above the limit."""
        self.left -= amount
        if self.left < 0:
            raise LimitError(f"the archive has more than {self._limit:,} {self._what}, which is the limit")


class LimitError(ArchiveError):
    """The archive is beyond one of the limits."""
