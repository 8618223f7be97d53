"""Decides which pushed images stay. Replacing, removing and expiring all use this module. Nothing here does I/O.

An image stays if at least one of these is true:

1. A container uses it, or a workload lists it.
2. It still has its name: the tag or digest under which it was pushed.
3. It is a referrer (a signature, an SBOM or the like), and its subject is a manifest of an image that stays.

Rule 2 has one exception, so that a signature does not outlive the image that it signs. Signing tools push a referrer
under its digest, or under a tag such as `sha256-HEX.sig`. The user did not choose such a name, so it does not keep the
referrer. A referrer that has a tag of the user's choice, or that a container uses, can outlive its subject.

The exception applies only once the repository has had the subject (`Image.is_attached`). Clients may push a referrer
before its subject, and cosign can keep signatures in a repository of their own, where the subject never appears.
"""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from mirror.core.oci import Digest

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from mirror.push.catalog import Record

_ATTACHED: Final = re.compile(r"(sha256)-([0-9a-f]{64})(?:\.(?:sig|att|sbom))?")
"""Matches the tags under which cosign, and clients without the referrers API, attach a referrer to a digest."""


@dataclass(frozen=True, slots=True)
class Image:
    """A record, and what decides whether it stays."""

    record: Record
    manifests: Collection[Digest]
    """Its root and all manifests below that."""
    is_named: bool
    """Whether its name still applies: it was not removed, has not expired, and has not moved to another image."""
    is_used: bool = False
    """Whether a container uses the image, or a workload lists it."""
    is_attached: bool = False
    """Whether the image is a referrer whose subject is or was in the repository."""


def staying(images: Iterable[Image]) -> set[Record]:
    """Return the records of those images of one repository that must be kept."""
    # First apply rules 1 and 2. An image that neither rule keeps is filed under its subject, because only rule 3 can
    # still keep it. Images without a subject end up under None, which is never looked up.
    kept_images: list[Image] = []
    referrers: dict[Digest | None, list[Image]] = {}
    for image in images:
        if image.is_used or (image.is_named and not (image.is_attached and follows_subject(image.record))):
            kept_images.append(image)
        else:
            referrers.setdefault(subject_of(image.record), []).append(image)
    # Rule 3. The loop extends its own list, so that it also reaches the referrers of referrers.
    for image in kept_images:
        for digest in image.manifests if referrers else ():
            kept_images += referrers.pop(digest, ())
    return {image.record for image in kept_images}


def subject_of(record: Record) -> Digest | None:
    """The manifest that an image refers to, by its tag or by its `subject` field."""
    tag = None if isinstance(record.name.reference, Digest) else _ATTACHED.fullmatch(str(record.name.reference))
    return Digest(tag[1], tag[2]) if tag else record.subject


def follows_subject(record: Record) -> bool:
    """Whether an image is a referrer without a tag that the user chose."""
    if isinstance(record.name.reference, Digest):
        return record.subject is not None
    return _ATTACHED.fullmatch(str(record.name.reference)) is not None
