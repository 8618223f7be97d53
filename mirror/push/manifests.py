"""A strict parser for pushed manifests, which finds the objects that they list. Nothing here does I/O.

`mirror.core.content.manifest` skips entries that it cannot read, but this parser refuses the whole manifest. The reason
is that containerd uses a blob that it already has without requesting it. If this parser overlooked a digest, a client
could list the layers of a private image without pushing them, and then run that image. For the same reason field names
must be exact and unique: containerd's JSON decoder ignores case, so it could see a field that this parser misses.

Source: OCI image-spec 1.1, manifest.md, image-index.md and descriptor.md.
"""

import json
from dataclasses import dataclass
from typing import Any, Final

import orjson

from mirror.core.content.manifest import Described
from mirror.core.oci import (
    DOCKER_LIST,
    DOCKER_MANIFEST,
    OCI_INDEX,
    OCI_MANIFEST,
    Digest,
    Kind,
    check_json_size,
    manifest_media_type,
)

OBJECTS_MAX: Final = 4096
"""The maximum number of manifests and blobs in one image, over all its platforms."""
_FIELDS: Final = frozenset({"config", "layers", "manifests", "digest", "mediatype", "urls"})
"""The fields that decide which objects a runtime fetches, in lower case."""
_INDEXES: Final = (OCI_INDEX, DOCKER_LIST)
_BLOB_TYPES: Final = (
    "application/vnd.oci.image.layer.",
    "application/vnd.docker.image.rootfs.",
    "application/vnd.buildkit.cacheconfig.",
)


class InvalidManifestError(ValueError):
    """The bytes are not a valid image manifest or index, or the image that they describe is invalid."""


@dataclass(frozen=True, slots=True)
class Part:
    """An object that a manifest lists. `foreign` is true for a layer with external URLs, which clients do not push."""

    kind: Kind
    digest: Digest
    size: int
    foreign: bool = False


@dataclass(frozen=True, slots=True)
class Manifest:
    """An image manifest or an index.

    `parts` are the objects that it lists, and `document` is all of its JSON. `subject` is set if it is a referrer.
    """

    media_type: str
    parts: tuple[Part, ...]
    subject: Digest | None
    document: dict[str, Any]

    @classmethod
    def parse(cls, data: bytes) -> Manifest:
        """Parse and validate a manifest. Raises `InvalidManifestError`."""
        try:
            document = json.loads(check_json_size(data).decode(), object_pairs_hook=_Object)
            media_type = manifest_media_type(data)
            if media_type not in {OCI_MANIFEST, DOCKER_MANIFEST, *_INDEXES}:
                raise ValueError("it is not an OCI or Docker (schema 2) manifest or index")
            _check_names(document)
            subject = _part(Kind.MANIFEST, document["subject"]).digest if document.get("subject") else None
            manifest = cls(media_type, _parts(document, is_index=media_type in _INDEXES), subject, document)
            if subject is not None:  # one entry that cannot be encoded would break the list of all referrers
                orjson.dumps({"manifests": [manifest.as_referrer(subject, len(data))]})
        except (ValueError, RecursionError, orjson.JSONEncodeError) as error:
            raise InvalidManifestError(f"the manifest is invalid: {error}") from error
        return manifest

    @property
    def children(self) -> list[Described]:
        """The manifests that it lists. Only an index has any."""
        entries = zip(self.parts, self.document.get("manifests") or (), strict=False)
        return [
            Described("manifest", part.digest, part.size, each) for part, each in entries if part.kind is Kind.MANIFEST
        ]

    def as_referrer(self, digest: Digest, size: int) -> dict[str, Any]:
        """Return this manifest's entry for its subject's list of referrers. `digest` and `size` are the manifest's own.

        Source: distribution-spec 1.1, "Listing Referrers".
        """
        artifact_type = self.document.get("artifactType") or (self.document.get("config") or {}).get("mediaType")
        optional = {"artifactType": artifact_type, "annotations": self.document.get("annotations")}
        entry = {"mediaType": self.media_type, "digest": str(digest), "size": size}
        return entry | {name: value for name, value in optional.items() if value}


class _Object(dict[str, Any]):
    """A JSON object that remembers its names, including repeated ones."""

    def __init__(self, pairs: list[tuple[str, Any]]) -> None:
        super().__init__(pairs)
        self.names = [name for name, _ in pairs]


def _check_names(value: _Object) -> None:
    """Raise `ValueError` if one of `_FIELDS` is repeated, or differs in case from the specification's spelling."""
    known = [name for name in value.names if name.casefold() in _FIELDS]
    # The specification spells all of `_FIELDS` in lower case, except for `mediaType`.
    if len(set(known)) < len(known) or any(name not in {*_FIELDS, "mediaType"} - {"mediatype"} for name in known):
        raise ValueError("a field is repeated, or its name has the wrong case")


def _parts(document: _Object, *, is_index: bool) -> tuple[Part, ...]:
    if any(document.get(name) for name in (("config", "layers") if is_index else ("manifests",))):
        raise ValueError("it has fields of both an image and an index")
    listed = document.get("manifests" if is_index else "layers") or []
    if not isinstance(listed, list):
        raise ValueError("its layers or manifests are not a list")
    if is_index:
        return tuple(_part(_kind_of(each), each) for each in listed)
    return _part(Kind.BLOB, document.get("config")), *(_part(Kind.BLOB, each, is_layer=True) for each in listed)


def _kind_of(entry: object) -> Kind:
    """Return whether an index entry is a blob or a manifest.

    An index may list layers, as BuildKit's cache does. Runtimes do not parse such an entry, so it cannot hide further
    digests.
    """
    media_type = entry.get("mediaType") if isinstance(entry, dict) else None
    return Kind.BLOB if isinstance(media_type, str) and media_type.startswith(_BLOB_TYPES) else Kind.MANIFEST


def _part(kind: Kind, descriptor: object, *, is_layer: bool = False) -> Part:
    if not isinstance(descriptor, _Object):
        raise ValueError("a descriptor is missing")
    _check_names(descriptor)
    size = descriptor.get("size")
    if type(size) is not int or size < 0:
        raise ValueError("a descriptor has no size")
    return Part(kind, Digest.parse(str(descriptor.get("digest"))), size, is_layer and bool(descriptor.get("urls")))
