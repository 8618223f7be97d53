"""Serves the blob `{}`, which artifacts without a config list as their config.

Clients usually do not download this blob, so it may be in no node's store.

Source: OCI image-spec 1.1, manifest.md ("Guidance for an Empty Descriptor").
"""

from typing import TYPE_CHECKING, Final

from mirror.core.content.source import Content, part_in_memory
from mirror.core.oci import OCTET_STREAM, Descriptor, Digest, Kind

if TYPE_CHECKING:
    from mirror.core.content.source import Request

_BYTES: Final = b"{}"
_DIGESTS: Final = frozenset(Digest.of(_BYTES, algorithm) for algorithm in ("sha256", "sha512"))


def find_empty_config(request: Request) -> Content | None:
    """Return the empty config if the request is for its digest, and otherwise None."""
    if request.kind is not Kind.BLOB or request.digest not in _DIGESTS:
        return None
    return Content(Descriptor(OCTET_STREAM, request.digest, len(_BYTES)), *part_in_memory(_BYTES, request), "store")
