"""What the tags of a store mean, and what changed about them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from mirror.core.oci import Digest, Repository, Tag
from mirror.stores import TagRemoved, TagSet

if TYPE_CHECKING:
    from collections.abc import Mapping

    from mirror.stores import StoreEvent

TagName = tuple[Repository, Tag]


@dataclass(frozen=True, slots=True)
class TagRecord:
    """What a tag means, and when that was learned: seconds of Unix time, 0 when another program wrote it."""

    digest: Digest
    at: int


def changes(before: Mapping[TagName, TagRecord], after: Mapping[TagName, TagRecord]) -> list[StoreEvent]:
    """Tags that are gone, then tags that are new, mean something else, or were confirmed later."""
    batch: list[StoreEvent] = [TagRemoved(*name) for name in before if name not in after]
    batch += [TagSet(*name, record.digest, record.at) for name, record in after.items() if before.get(name) != record]
    return batch
