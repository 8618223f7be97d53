"""Parses what a manifest lists: the config, layers and blobs of an image, or the manifests of an index.

The caller is responsible for verifying the manifest's bytes. Invalid entries are skipped.

Source: OCI image-spec 1.1, manifest.md, image-index.md and descriptor.md (`urls`).
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import orjson

from mirror.core.oci import Digest, InvalidReferenceError, Kind, check_json_size


class Listed(NamedTuple):
    """An object that a manifest lists. `size` is in bytes, or None if the manifest states no positive size.

    If `elsewhere` is true, the object has URLs of its own and may be missing from the manifest's repository.
    """

    kind: Kind
    digest: Digest
    size: int | None
    elsewhere: bool


class Described(NamedTuple):
    """An object that a manifest lists, with its whole descriptor. `role` is config, layer, blob or manifest."""

    role: str
    digest: Digest
    size: int | None
    descriptor: Mapping[str, Any]

    @property
    def kind(self) -> Kind:
        """Whether the object is requested as a manifest or as a blob."""
        return Kind.MANIFEST if self.role == "manifest" else Kind.BLOB


def listed(manifest: bytes) -> list[Listed]:
    """Return the objects that a manifest lists, in its order, or [] if it is invalid."""
    try:
        described = descriptors(manifest)
    except ValueError:
        return []
    return [
        Listed(each.kind, each.digest, each.size, elsewhere=bool(each.descriptor.get("urls"))) for each in described
    ]


def descriptors(manifest: bytes) -> list[Described]:
    """Return the objects that a manifest lists, with their descriptors.

    Raises ValueError unless the manifest is a JSON object within the size limit.
    """
    document = orjson.loads(check_json_size(manifest))
    if not isinstance(document, dict):
        raise ValueError("it is no JSON object")
    found = [("config", document.get("config"))]
    for name, role in _LISTS.items():
        entries = document.get(name)
        found += [(role, entry) for entry in entries] if isinstance(entries, list) else []
    described = []
    for role, descriptor in found:
        if not isinstance(descriptor, dict) or not isinstance(text := descriptor.get("digest"), str):
            continue
        try:
            digest = Digest.parse(text)
        except InvalidReferenceError:
            continue
        size = descriptor.get("size")
        known = isinstance(size, int) and size > 0
        described.append(Described(role, digest, size if known else None, descriptor))
    return described


_LISTS: Final = {"manifests": "manifest", "layers": "layer", "blobs": "blob"}
