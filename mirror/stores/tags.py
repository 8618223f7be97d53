"""The record that a store keeps for each tag, and the events that follow from a change of those records."""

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
    """The digest that a tag points to.

    `at` is when the store learned the digest, in seconds of Unix time. It is 0 for a tag that another program wrote
    into an image layout.
    """

    digest: Digest
    at: int


def changes(before: Mapping[TagName, TagRecord], after: Mapping[TagName, TagRecord]) -> list[StoreEvent]:
    """Return events for the removed tags, and then for the tags that are new or have another digest or time."""
    batch: list[StoreEvent] = [TagRemoved(*name) for name in before if name not in after]
    batch += [TagSet(*name, record.digest, record.at) for name, record in after.items() if before.get(name) != record]
    return batch
