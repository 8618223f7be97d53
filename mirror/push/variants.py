"""Lists the platforms of an image, and builds the indexes that `skvaller load` makes from them.

A *variant* is one image manifest of an image: that of a platform, an attestation or an artifact. Nothing here does I/O.
"""

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from mirror.core.content.image_objects import walk_all_images
from mirror.core.content.platforms import platform_of
from mirror.core.oci import DOCKER_LIST, MANIFEST_BYTES_MAX, OCI_INDEX, Digest, Kind, check_json_size
from mirror.push.manifests import Manifest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

OCI_CONFIG: Final = "application/vnd.oci.image.config.v1+json"
_CONFIGS: Final = (OCI_CONFIG, "application/vnd.docker.container.image.v1+json")
_INDEXES: Final = (OCI_INDEX, DOCKER_LIST)
_PLATFORM_FIELDS: Final = ("architecture", "os", "os.version", "variant")
_REFERRER_TAG: Final = re.compile(r"sha256-([0-9a-f]{64})(?:\.[a-z]+)?")


@dataclass(frozen=True, slots=True)
class Variant:
    """One manifest of an image, as an index lists it. An index may list manifests that are not present."""

    descriptor: dict[str, Any]
    is_present: bool = True

    @property
    def digest(self) -> Digest:
        """The manifest's digest."""
        return Digest.parse(self.descriptor["digest"])

    @property
    def platform(self) -> str:
        """The platform, such as linux/amd64, or "" for an artifact or an attestation."""
        name = platform_of(self.descriptor.get("platform"))
        return "" if name.startswith("unknown/") else name


def variants(root: Digest, read: Callable[[Kind, Digest], bytes], has: Callable[[Digest], bool]) -> list[Variant]:
    """Return the variants of the image `root`. An image without an index has one variant.

    `read` returns an object's bytes, and `has` whether a manifest is present. Raises what `read` raises, and
    `InvalidManifestError`.
    """
    data = read(Kind.MANIFEST, root)
    root_manifest = Manifest.parse(data)
    root_descriptor = {"mediaType": root_manifest.media_type, "digest": str(root), "size": len(data)}

    def parse(digest: Digest) -> Manifest | None:
        if digest == root:
            return root_manifest
        return Manifest.parse(read(Kind.MANIFEST, digest)) if has(digest) else None

    found: dict[Digest, Variant] = {}
    for entry, manifest in walk_all_images(parse, root):
        # The walk also yields an index that lists nothing, which is not a variant.
        if entry.digest in found or (manifest and manifest.media_type in _INDEXES):
            continue
        descriptor = dict(entry.descriptor or root_descriptor)
        if manifest and not descriptor.get("platform"):
            descriptor |= _platform_field(manifest, read)
        found[entry.digest] = Variant(descriptor, manifest is not None)
    return list(found.values())


def platforms(image: Iterable[Variant]) -> list[str]:
    """The platforms that can be pulled, sorted."""
    return sorted({each.platform for each in image if each.is_present and each.platform})


def lacking_attestations(image: Sequence[Variant]) -> list[str]:
    """The platforms that are present without the attestation that the index lists for them."""
    absent = [each.descriptor.get("annotations") for each in image if not each.is_present]
    subjects = [each.get("vnd.docker.reference.digest") for each in absent if isinstance(each, dict)]
    return platforms(each for each in image if str(each.digest) in subjects)


def kept_variants(old: Sequence[Variant], new: Sequence[Variant]) -> list[Variant]:
    """Return the `old` variants of a tag that stay when the `new` ones are loaded under that tag.

    If the new image has only other platforms, it is assumed to be the same release from another archive, so the old
    platforms stay. For example, loading arm64 onto a tag that has amd64 keeps amd64.

    A different manifest for one of the same platforms indicates a new build. Then no old variant stays, because
    otherwise some nodes would keep running the old build. None stays either if one of the two images has no platform,
    like an artifact.
    """
    new_digests = {each.digest for each in new}
    new_platforms = {each.platform for each in new} - {""}
    kept = [each for each in old if each.is_present and each.digest not in new_digests]
    kept_platforms = set(platforms(kept))
    return kept if new_platforms and kept_platforms and not kept_platforms & new_platforms else []


def index_of(image: Iterable[Variant]) -> bytes:
    """Build an index of the variants that are present. They are sorted, so their order does not affect its digest."""
    present = sorted((each for each in image if each.is_present), key=lambda v: (not v.platform, v.platform, v.digest))
    document = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [each.descriptor for each in present]}
    return json.dumps(document, separators=(",", ":"), sort_keys=True).encode()


def subject_of_tag(tag: str) -> Digest | None:
    """Return the subject that a tag such as sha256-HEX.sig names, or None. cosign and the OCI referrers tag schema use
    such tags.
    """
    match = _REFERRER_TAG.fullmatch(tag)
    return Digest("sha256", match[1]) if match else None


def _platform_field(manifest: Manifest, read: Callable[[Kind, Digest], bytes]) -> dict[str, Any]:
    """Return a descriptor's `platform` field, read from the image's configuration, or {} if that names no platform."""
    config = manifest.parts[0]
    if manifest.document["config"].get("mediaType") in _CONFIGS and config.size <= MANIFEST_BYTES_MAX:
        with suppress(ValueError, RecursionError):
            document = json.loads(check_json_size(read(Kind.BLOB, config.digest)))
            if platform_of(document):
                return {"platform": {key: document[key] for key in _PLATFORM_FIELDS if document.get(key)}}
    return {}
