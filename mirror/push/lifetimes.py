"""The one rule for how long a pushed image stays. Replacing, removing and expiring all use it. Nothing here does I/O.

**An object stays while a tag, a digest that the user named, or a container refers to it, directly or through a
manifest. A referrer stays exactly as long as its subject.**

A referrer is named by its digest or by a tag such as `sha256-HEX.sig`. A tool chose that name and not the user, so the
name alone does not keep the referrer. This applies only once the repository has had the subject. Until then the
referrer is an image like any other: clients may push it before its subject, and cosign can keep signatures in a
repository of their own.
"""

from __future__ import annotations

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
    """Whether a container uses the image."""
    is_attached: bool = False
    """Whether the image is a referrer whose subject is or was in the repository."""


def staying(images: Iterable[Image]) -> set[Record]:
    """Return the records of those images of one repository that must be kept."""
    found: list[Image] = []
    referrers: dict[Digest | None, list[Image]] = {}
    for image in images:
        if image.is_used or (image.is_named and not (image.is_attached and follows_subject(image.record))):
            found.append(image)
        else:
            referrers.setdefault(subject_of(image.record), []).append(image)
    for image in found:
        for digest in image.manifests if referrers else ():
            found += referrers.pop(digest, ())
    return {image.record for image in found}


def subject_of(record: Record) -> Digest | None:
    """The manifest that an image refers to, by its tag or by its `subject` field."""
    tag = None if isinstance(record.name.reference, Digest) else _ATTACHED.fullmatch(str(record.name.reference))
    return Digest(tag[1], tag[2]) if tag else record.subject


def follows_subject(record: Record) -> bool:
    """Whether an image is a referrer without a tag that the user chose."""
    if isinstance(record.name.reference, Digest):
        return record.subject is not None
    return _ATTACHED.fullmatch(str(record.name.reference)) is not None
