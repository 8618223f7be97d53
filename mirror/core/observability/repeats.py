"""Counts the content that is served twice because it was prefetched, so that it does not inflate the savings.

The prefetcher downloads through the client listener like any client. When the runtime then pulls the image, the same
objects are served again, which is a *repeat*. Without the mirror they would have been downloaded only once. So the
reported totals subtract the repeats. They also subtract spare copies, which no node would download without the mirror.
"""

from typing import TYPE_CHECKING, Final

from cachetools import FIFOCache

from mirror.core.oci import Kind

if TYPE_CHECKING:
    from mirror.core.content.response_record import ResponseRecord
    from mirror.core.oci import Digest

OWN_CLIENT: Final = "skvaller-prefetch"
"""The User-Agent of the prefetcher's own client."""
OBJECTS_MAX: Final = 4096
"""The maximum number of prefetched objects that are remembered until their first pull. An image has about ten."""


class Repeats:
    """The `bytes` and `pulls` that were counted once for a prefetch, and again when the runtime pulled the image."""

    def __init__(self) -> None:
        self.bytes = 0
        self.pulls = 0
        self.copy_bytes = self.copy_pulls = 0
        self._prefetched: FIFOCache[Digest, int] = FIFOCache(OBJECTS_MAX)
        """For each prefetched object, the bytes that have not been served again. A runtime may ask for ranges."""

    def sent(self, answer: ResponseRecord, size: int) -> None:
        """Record `size` more bytes sent to a client.

        Repeated bytes are counted as they are sent. If they were counted only at the end of the response, the reported
        total would first rise and then fall.
        """
        assert answer.content is not None
        digest = answer.content.descriptor.digest
        if answer.is_for_copy:
            self.copy_bytes += size
        elif digest in self._prefetched and _is_repeat(answer):
            repeated = min(size, self._prefetched[digest])
            self._prefetched[digest] -= repeated
            self.bytes += repeated

    def note(self, answer: ResponseRecord, *, is_pull: bool) -> None:
        """Record a complete response to a client. `is_pull` says that it was counted as the pull of an image.

        - A response to the prefetcher starts to track its object.
        - A repeat ends the tracking if all bytes of the object have now been served again.
        - Any other response for the object ends the tracking at once.
        """
        if answer.request is None or answer.content is None:
            return
        if answer.is_for_copy:
            if is_pull:
                self.copy_pulls += 1
            return
        digest = answer.content.descriptor.digest
        if not _is_repeat(answer):
            self._prefetched.pop(digest, None)
        elif self._prefetched.get(digest) == 0:
            del self._prefetched[digest]
            if is_pull:
                self.pulls += 1
        if answer.request.user_agent == OWN_CLIENT:
            self._prefetched[digest] = answer.content.descriptor.size or answer.progress()


def _is_repeat(answer: ResponseRecord) -> bool:
    """Whether the response may be a repeat of a prefetch.

    A second download from the registry is no repeat: it adds equally to the downloaded and the served bytes, so the
    savings stay the same. A blob from a peer is no repeat either, because this node must have deleted its prefetched
    copy.
    """
    assert answer.request is not None
    return answer.source != "upstream" if answer.request.kind is Kind.MANIFEST else answer.source == "store"
