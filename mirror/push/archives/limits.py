"""The limits for reading an image archive, and the errors of this package.

`skvaller load` often runs in the agent's container. The limits keep a damaged or malicious archive from exhausting that
container's memory, disk or CPU time.
"""

from typing import Final

COPY_BYTES: Final = 1024 * 1024
"""The number of bytes that are read or copied at a time."""
UNPACKED_BYTES_MAX: Final = 1_000_000_000_000
"""The maximum size of an uncompressed tar archive. It is also the default limit for the archive's temporary copy."""
ENTRIES_MAX: Final = 32_768
"""The maximum number of files, directories and links. Docker's older format has four entries for each layer."""
PATH_BYTES_MAX: Final = 1024
"""The maximum length of an entry's path, and of a link's target."""
HEADER_BYTES_MAX: Final = 64 * 1024
"""The maximum size of one entry's tar headers, with long names, extended attributes and the map of a sparse file."""
HEADERS_BYTES_MAX: Final = 48_000_000
"""The maximum total size of all entries' tar headers."""
GLOBAL_FIELDS_MAX: Final = 64
"""The maximum number of fields in global pax headers. `tarfile` copies these fields for each entry."""
HOLE_BYTES_MAX: Final = 4_000_000_000
"""The maximum total size of the holes in all sparse files. A hole is a run of zeros that the archive does not store."""
SPARSE_PIECES_MAX: Final = 100_000
"""The maximum total number of data regions in all sparse files."""
LINKS_MAX: Final = 8
"""The maximum number of entries that are visited while following links to a file."""
WINDOW_BYTES_MAX: Final = 130 * 1024 * 1024
"""The memory limit of the xz decompressor, twice what `xz -9` needs. zstd has a similar limit of its own."""
LISTED_MAX: Final = 8192
"""The maximum number of entries in `index.json` or `manifest.json`, and of the referrers of all images together."""
JSON_BYTES_MAX: Final = 64_000_000
"""The maximum total size of all manifests and configurations. One that is listed twice counts twice, because it is read
twice.
"""
LAYER_BYTES_FREE: Final = 2_000_000_000
"""A fixed allowance for the layers in Docker's older format, which are unpacked for verification. Together they may
unpack to this many bytes more than `LAYER_RATIO_MAX` allows.
"""
LAYER_RATIO_MAX: Final = 1100
"""The factor by which compressed layers may grow when they are unpacked for verification. gzip reaches 1,032."""

CUT: Final = "the archive is cut off; copy or save it again"
"""The error message for a truncated archive."""


class ArchiveError(Exception):
    """The file is not a usable image archive; the message names the cause."""


class Budget:
    """A running total with a limit. `what` names the unit in the plural, for the error message."""

    def __init__(self, limit: int, what: str) -> None:
        self._limit = limit
        self._what = what
        self.left = limit

    def spend(self, amount: int) -> None:
        """Add `amount`, which may be negative, to the total. Raises `LimitError` if the total is then above the
        limit.
        """
        self.left -= amount
        if self.left < 0:
            raise LimitError(f"the archive has more than {self._limit:,} {self._what}, which is the limit")


class LimitError(ArchiveError):
    """The archive exceeds one of the limits."""
