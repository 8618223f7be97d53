"""Finds the file into which containerd is downloading a blob, which it calls an ingest.

    <content directory>/ingest/<hash>/ref     a name that ends with the digest, such as k8s.io/7/layer-sha256:...
    <content directory>/ingest/<hash>/data    the bytes so far; a commit renames this file

The layout is not part of containerd's API. If it changes, no file is found, and the agent uses its spool.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

    from mirror.core.oci import Digest


def find_ingest(content_dir: Path, digest: Digest) -> Path | None:
    """The blob's ingest file that was written last: cancelled pulls leave others behind. This blocks."""
    found: list[tuple[int, Path]] = []
    with suppress(OSError):
        for ingest in (content_dir / "ingest").iterdir():
            with suppress(OSError):  # it was committed or removed meanwhile
                if (ingest / "ref").read_bytes().endswith(str(digest).encode()):
                    found.append(((ingest / "data").stat().st_mtime_ns, ingest / "data"))
    return max(found)[1] if found else None
