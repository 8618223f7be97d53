"""Stores notes as labels of a manifest in containerd, and reads how a tag's image arrived on this node.

*Notes* are lines of text about an image's tags (`mirror.stores.notes`). Each line is one label.

The labels are on the manifest and not on the image record, for two reasons. An import replaces the image record. And a
node that pulled the image by digest has no image record for the tag. containerd deletes the labels together with the
manifest.
"""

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
"""The prefix of the labels that hold notes. The number of the line, counted from 0, completes the name."""
SAME_PULL_S: Final = 2
"""The longest time by which the image record `app:v1` may be newer than `app@sha256:...` if one pull wrote both.

A pull by tag creates both records, and usually writes the tag's record first. `read_arrival` compares their times.
"""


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
    """Replace the notes of a manifest in all `namespaces`. Returns whether any of them has the manifest.

    This sets the labels without first checking that the manifest exists. containerd moves a new file into place during
    the database transaction that records it. A read at that moment would miss the manifest, but a write waits for the
    transaction.
    """
    # The empty last line deletes the label after the notes, which is where `read_notes` stops.
    labels = {f"{NOTE_LABEL}{number}": line for number, line in enumerate([*lines, ""])}
    found = False
    for namespace in namespaces:
        if info := await containerd.set_content_labels(namespace, digest, labels):
            found = True
            if surplus := {name: "" for name in info.labels if name.startswith(NOTE_LABEL) and name not in labels}:
                await containerd.set_content_labels(namespace, digest, surplus)
    return found


async def read_arrival(containerd: Containerd, namespaces: Sequence[str], tag: TagSet) -> Arrival:
    """Return when a tag's manifest first arrived, and whether the tag was pulled. Otherwise it counts as an import.

    The tag counts as pulled if it passes two checks:

    1. The manifest's source label (`SOURCE_LABEL`) lists the tag's repository. That only shows that some pull fetched
       the manifest from there, which may have been a pull by digest.
    2. The tag's image record is at most `SAME_PULL_S` newer than the record `<repository>@<digest>`, which dates that
       pull. For example, a node pulls `app@sha256:...`, and an hour later an import or `ctr images tag` names it
       `app:v1`. The registry never confirmed that tag. If there is no record for the digest, the label alone decides.

    If several namespaces have the manifest, the earliest arrival is returned. If none has it, the result has the tag's
    own time and counts as an import.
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
