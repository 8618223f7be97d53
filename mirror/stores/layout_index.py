"""An immutable model of an OCI image layout's index.json, which maps image names to manifests.

Each change returns a new value, so a comparison shows whether anything changed. Fields that other programs wrote are
preserved, except on an entry whose tag moves to another manifest. This module does no I/O.

Source: OCI image-spec 1.1, image-layout.md ("index.json file") and annotations.md. The specification does not fix the
format of `org.opencontainers.image.ref.name`. The agent writes the full name, `registry/repository:tag`.
"""

import json
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import orjson

from mirror.core.oci import OCI_INDEX, Digest, InvalidReferenceError, Repository, Tag
from mirror.stores.tags import TagName, TagRecord

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from mirror.core.oci import Descriptor

TAGS_MAX: Final = 4096
"""The maximum number of tags that the agent keeps in a layout. The oldest is removed first. Each tag adds about 400
bytes to a file that is rewritten for every new tag.
"""

REF_NAME: Final = "org.opencontainers.image.ref.name"
"""The standard annotation for an entry's image name."""
CONTAINERD_NAME: Final = "io.containerd.image.name"
"""The annotation in which containerd and BuildKit write an entry's full image name."""
LEARNED_AT: Final = "io.skvaller.learned-at"
"""The annotation for when the agent learned a tag, in seconds of Unix time. It also marks the agent's own entries."""
NOTES: Final = "io.skvaller.tags."
"""The prefix of the annotations that hold *notes*: lines of text that the agent keeps with an image
(`mirror.stores.notes`). The image's digest completes the annotation's name.
"""


class BrokenIndexError(ValueError):
    """The bytes are not a valid index.json."""


@dataclass(frozen=True)
class LayoutIndex:
    """One state of index.json. `document` is never changed in place."""

    document: Mapping[str, Any]

    @classmethod
    def empty(cls) -> LayoutIndex:
        """The index of a new layout."""
        return cls({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": []})

    @classmethod
    def parse(cls, data: bytes) -> LayoutIndex:
        """Parse index.json. Raises `BrokenIndexError` unless it is an object with a list of descriptors."""
        try:
            document = json.loads(data)
            orjson.dumps(document)  # `encode` must be able to write it, however deeply it is nested
        except (ValueError, RecursionError, orjson.JSONEncodeError) as error:
            raise BrokenIndexError(f"it is not JSON: {error}") from None
        if not isinstance(document, dict) or not isinstance(document.get("manifests"), list):
            raise BrokenIndexError("it is not an object with a list named manifests")
        if not all(isinstance(entry, dict) for entry in document["manifests"]):
            raise BrokenIndexError("its manifests are not all objects")
        return cls(document)

    def encode(self) -> bytes:
        """The bytes of the file."""
        return orjson.dumps(self.document)

    @cached_property
    def tags(self) -> Mapping[TagName, TagRecord]:
        """The digest of each full image name, and when the agent learned it.

        The time is 0 if another program wrote the entry. Entries without a full name are left out, and are served only
        by digest.
        """
        found: dict[TagName, TagRecord] = {}
        for entry in self.document["manifests"]:
            name = _name_of(entry)
            digest = _digest_of(entry)
            if name is not None and digest is not None:
                found[name] = TagRecord(digest, _learned_at(entry) or 0)
        return found

    @cached_property
    def digests(self) -> frozenset[Digest]:
        """Every digest in the index, named or not."""
        found = (_digest_of(entry) for entry in self.document["manifests"])
        return frozenset(digest for digest in found if digest is not None)

    @property
    def notes(self) -> dict[Digest, list[str]]:
        """The notes of all images."""
        found = {}
        for name, text in _annotations(self.document).items():
            if name.startswith(NOTES):
                with suppress(InvalidReferenceError):
                    found[Digest.parse(name.removeprefix(NOTES))] = str(text).splitlines()
        return found

    def with_notes(self, notes: Mapping[Digest, Sequence[str]]) -> LayoutIndex:
        """Return a copy with the notes of these images replaced. Empty notes are removed."""
        changed = {f"{NOTES}{digest}": "\n".join(lines) for digest, lines in notes.items()}
        merged = {**_annotations(self.document), **changed}
        annotations = {name: text for name, text in merged.items() if text or name not in changed}
        if annotations == _annotations(self.document):
            return self
        return LayoutIndex({**self.document, "annotations": annotations})

    def with_tag(self, name: TagName, at: int, descriptor: Descriptor) -> LayoutIndex:
        """Return a copy in which the tag `name` points to `descriptor`.

        `at` is when the agent learned that, in seconds of Unix time. If the agent has then written more than `TAGS_MAX`
        tags, the oldest of them are dropped.
        """
        repository, tag = name
        kept: list[dict[str, Any]] = []
        entry: dict[str, Any] = {}
        for old in self.document["manifests"]:
            if _name_of(old) != name:
                kept.append(old)
            elif _digest_of(old) == descriptor.digest:
                entry = old  # keep the fields that another program wrote (platform, annotations)
        annotations = {
            **_annotations(entry),
            REF_NAME: f"{repository}:{tag}",
            LEARNED_AT: str(at),
        }
        described = {
            "mediaType": descriptor.media_type,
            "digest": str(descriptor.digest),
            "size": descriptor.size,
        }
        kept.append({**entry, **described, "annotations": annotations})
        written_by_agent = [
            (learned, position) for position, old in enumerate(kept) if (learned := _learned_at(old)) is not None
        ]
        surplus = {position for _, position in sorted(written_by_agent)[: max(0, len(written_by_agent) - TAGS_MAX)]}
        return self._of([old for position, old in enumerate(kept) if position not in surplus])

    def without(self, digests: Collection[Digest]) -> LayoutIndex:
        """Return a copy without the entries and the notes of these digests."""
        kept = self._of([entry for entry in self.document["manifests"] if _digest_of(entry) not in digests])
        return kept.with_notes(dict.fromkeys(digests, ()))

    def _of(self, manifests: list[dict[str, Any]]) -> LayoutIndex:
        return LayoutIndex({**self.document, "manifests": manifests})


def _annotations(entry: Mapping[str, Any]) -> Mapping[str, Any]:
    annotations = entry.get("annotations")
    return annotations if isinstance(annotations, dict) else {}


def _digest_of(entry: Mapping[str, Any]) -> Digest | None:
    try:
        return Digest.parse(str(entry.get("digest")))
    except InvalidReferenceError:
        return None


def _learned_at(entry: Mapping[str, Any]) -> int | None:
    """Return when the agent learned an entry's tag, or None if another program wrote the entry."""
    text = str(_annotations(entry).get(LEARNED_AT, ""))
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 16 else None


def _name_of(entry: Mapping[str, Any]) -> TagName | None:
    """Return the full image name of an entry, or None if it has none.

    Other programs also write partial names, such as `latest` or `nginx:1.27`. So a name from another program is only
    accepted if its first component is a registry by Docker's rule: it has a dot or a port, or is `localhost`. If
    `REF_NAME` has no full name, `CONTAINERD_NAME` is tried.
    """
    annotations = _annotations(entry)
    for key in (REF_NAME, CONTAINERD_NAME):
        registry, _, rest = str(annotations.get(key, "")).partition("/")
        name, _, tag = rest.rpartition(":")
        if not (LEARNED_AT in annotations or registry == "localhost" or "." in registry or ":" in registry):
            continue
        try:
            return Repository.parse(registry, name), Tag.parse(tag)
        except InvalidReferenceError:
            continue
    return None
