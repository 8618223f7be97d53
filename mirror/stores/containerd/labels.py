"""Notes (`mirror.stores.notes`) as labels of a manifest in containerd, one label for each line.

They are on the content and not on the image record: an import replaces the record, and a copy by digest has none with
the tag. containerd deletes them with the manifest.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.oci import Digest, InvalidReferenceError
from mirror.stores.containerd.names import SOURCE_LABEL
from mirror.stores.notes import Arrival

if TYPE_CHECKING:
    from collections.abc import Sequence

    from mirror.stores import TagSet
    from mirror.stores.containerd.client import Containerd

NOTE_LABEL: Final = "io.skvaller.tags."
"""Followed by the number of the line, from 0."""
SAME_PULL_S: Final = 2
"""A pull by tag writes the tag's record before the digest's record, or at most this long after it."""


async def read_notes(containerd: Containerd, namespaces: Sequence[str]) -> dict[Digest, list[str]]:
    """The notes of all manifests."""
    notes: dict[Digest, list[str]] = {}
    for namespace in namespaces:
        for info in await containerd.labelled_content(namespace, f"{NOTE_LABEL}0"):
            lines: list[str] = []
            while line := info.labels.get(f"{NOTE_LABEL}{len(lines)}"):
                lines.append(line)
            with suppress(InvalidReferenceError):
                notes.setdefault(Digest.parse(info.digest), lines)
    return notes


async def write_notes(containerd: Containerd, namespaces: Sequence[str], digest: Digest, lines: Sequence[str]) -> bool:
    """Replace the notes of a manifest in every namespace; whether any of them has it.

    It writes before it reads. containerd moves a new file into place during the transaction that records it, and only
    a write waits for that transaction.
    """
    labels = {f"{NOTE_LABEL}{number}": line for number, line in enumerate([*lines, ""])}
    found = False
    for namespace in namespaces:
        if info := await containerd.set_content_labels(namespace, digest, labels):
            found = True
            if surplus := {name: "" for name in info.labels if name.startswith(NOTE_LABEL) and name not in labels}:
                await containerd.set_content_labels(namespace, digest, surplus)
    return found


async def read_arrival(containerd: Containerd, namespaces: Sequence[str], tag: TagSet) -> Arrival:
    """When a tag's manifest first came, and whether a pull from the tag's repository gave it that name.

    The source label says only that some pull fetched the manifest. If that pull was by digest, or ended before the tag
    was written, the tag comes from an import or from `ctr images tag`.
    """
    host = re.sub(r":\d+$", "", tag.repository.registry).strip("[]")  # the label has neither port nor brackets
    arrivals = []
    for namespace in namespaces:
        if info := await containerd.content_info(namespace, tag.digest):
            pulled = tag.repository.name in info.labels.get(SOURCE_LABEL + host, "").split(",")
            if pulled and (by_digest := await containerd.image(namespace, f"{tag.repository}@{tag.digest}")):
                pulled = tag.at <= by_digest.created_at.seconds + SAME_PULL_S
            arrivals.append(Arrival(info.created_at.ToMilliseconds(), pulled))
    return min(arrivals, default=Arrival(tag.at * 1000, pulled=False))
