"""Finds the file into which containerd is downloading a blob. containerd calls such a download an *ingest*.

    <content directory>/ingest/<hash>/ref     a name that ends with the digest, such as k8s.io/7/layer-sha256:...
    <content directory>/ingest/<hash>/data    the bytes so far; a commit renames this file

These paths are not part of containerd's API. If they change, no file is found, and the agent uses its spool instead.
"""

from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

    from mirror.core.oci import Digest


def find_ingest(content_dir: Path, digest: Digest) -> Path | None:
    """Return the file into which containerd is downloading a blob, or None if there is none. Blocks.

    Cancelled pulls can leave older files for the same blob, so this returns the most recently written one.
    """
    found: list[tuple[int, Path]] = []
    with suppress(OSError):
        for ingest in (content_dir / "ingest").iterdir():
            with suppress(OSError):  # it was committed or removed meanwhile
                if (ingest / "ref").read_bytes().endswith(str(digest).encode()):
                    found.append(((ingest / "data").stat().st_mtime_ns, ingest / "data"))
    return max(found)[1] if found else None
