"""Reads and writes image archives, for `skvaller load` and `skvaller save`. An agent never loads this package.

    images           the images in an OCI layout or in Docker's older format, with their referrers
    tar              the table of contents of a tar file; nothing is ever extracted
    temporary_copy   copies a piped or compressed archive to a file, so that it can be read in any order
    compression      gzip, zstd, xz and bzip2
    writer           writes an archive
    limits           the limits on an archive's size and contents, and the errors of this package

Source: OCI image-spec 1.1, image-layout.md; Docker image specification 1.3, "Combined Image JSON + Filesystem Changeset
Format".
"""

from mirror.push.archives.images import Blob, Image, read_archive
from mirror.push.archives.limits import ArchiveError
from mirror.push.archives.writer import ArchiveWriter

__all__ = ["ArchiveError", "ArchiveWriter", "Blob", "Image", "read_archive"]
