"""Decides which blobs an OCI layout keeps: the most recently used ones, within a size limit. It does no I/O."""

from collections import OrderedDict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.core.oci import Digest
    from mirror.stores.layout_files import FoundBlob


class KeptBlobs(OrderedDict["Digest", int]):
    """The sizes of the stored blobs, least recently used first. Use `add` and `remove`, which keep the sum right."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__()
        self.bytes = 0
        self.bytes_max = bytes_max

    def add(self, digest: Digest, size: int) -> None:
        self[digest] = size
        self.bytes += size

    def remove(self, digest: Digest) -> None:
        self.bytes -= self.pop(digest)

    def surplus(self, bytes_max: int) -> list[Digest]:
        """Return the blobs that must go so that at most `bytes_max` stay."""
        surplus = []
        left = self.bytes
        oldest = iter(self)
        while left > bytes_max:
            surplus.append(next(oldest))
            left -= self[surplus[-1]]
        return surplus

    def add_found(self, found: list[FoundBlob]) -> Iterator[FoundBlob | None]:
        """Add the blobs on the disk, oldest first in `found`. Yields for each: None, or the blob if it does not fit:

        - A blob that alone exceeds the limit. It does not affect the others.
        - The newest blob for which no room is left, and all older ones.
        """
        full = False
        for blob in reversed(found):
            if blob.digest not in self and blob.size <= self.bytes_max:
                full = full or self.bytes + blob.size > self.bytes_max
                if not full:
                    self.add(blob.digest, blob.size)
                    self.move_to_end(blob.digest, last=False)
            yield None if blob.digest in self else blob
