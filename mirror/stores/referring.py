"""Finds the manifests in a blob directory that refer to another manifest (`subject`), such as its signatures.

The agent keeps no index of subjects, because it only searches while a registry is down. Instead, the search reads the
directory's small files, which takes about 10 µs per file if they are in the page cache.

Source: OCI image-spec 1.1, manifest.md (`subject`).
"""

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import orjson

from mirror.core.oci import Digest, InvalidReferenceError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

REFERRING_BYTES_MAX: Final = 64 * 1024
"""The size of the largest file that is read.

A signature's manifest has about 1 kB, and the manifest of an image with 100 layers has about 20 kB.
"""
REFERRING_MAX: Final = 64
"""The maximum number of results for one subject. Those whose digests sort last are omitted."""
FILES_MAX: Final = 50_000
"""The maximum number of small files that one search reads."""

_ALGORITHMS: Final = ("sha256", "sha512")


def find_referring(blobs: Path, subject: Digest) -> dict[Digest, bytes]:
    """Return the manifests below `blobs/<algorithm>/` that have this subject, with their bytes. Blocks.

    Files that cannot be read or do not match their digest are skipped.
    """
    found: dict[Digest, bytes] = {}
    subject_bytes = str(subject).encode()
    for number, (digest, path) in enumerate(_small_files(blobs)):
        if number >= FILES_MAX:
            break
        with suppress(OSError), path.open("rb") as file:
            data = file.read(REFERRING_BYTES_MAX + 1)
            if data[:1] == b"{" and subject_bytes in data and _subject(data) == str(subject) and digest.matches(data):
                found[digest] = data
    return {digest: found[digest] for digest in sorted(found)[:REFERRING_MAX]}


def _small_files(blobs: Path) -> Iterator[tuple[Digest, Path]]:
    for algorithm in _ALGORITHMS:
        with suppress(OSError), os.scandir(blobs / algorithm) as entries:
            for entry in entries:
                with suppress(OSError, InvalidReferenceError):
                    small = entry.stat(follow_symlinks=False).st_size <= REFERRING_BYTES_MAX
                    if small and entry.is_file(follow_symlinks=False):
                        yield Digest.parse(f"{algorithm}:{entry.name}"), blobs / algorithm / entry.name


def _subject(manifest: bytes) -> str | None:
    """Return the digest in a manifest's `subject`, or None if it has none."""
    try:
        subject = orjson.loads(manifest)["subject"]["digest"]
    except orjson.JSONDecodeError, KeyError, TypeError:
        return None
    return subject if isinstance(subject, str) else None
