"""The types of the OCI distribution specification: digests, tags, repositories, descriptors and byte ranges.

Values from outside are created with `parse`, which enforces the specification's grammar, so other code never has to
validate them again. This module does no I/O.

Sources: OCI distribution-spec 1.1 ("Pull", grammar of <name> and <reference>), OCI image-spec 1.1 (descriptor.md,
"Digests"), RFC 9110 section 14 (Range).
"""

import hashlib
import json
import re
from dataclasses import dataclass, field
from enum import Enum
from ipaddress import IPv6Address
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping

MANIFEST_BYTES_MAX: Final = 4 * 1024 * 1024
"""The maximum size of a manifest from any source. It is the limit that the specification recommends."""

SMALL_BYTES_MAX: Final = 64 * 1024
"""The size up to which a public object, usually a manifest or a configuration, is sent inside a coordinator's
response.
"""
NAME_CHARACTERS_MAX: Final = 255
DOCKER_HUB: Final = "docker.io"
RANGE_DIGITS_MAX: Final = 18

JSON_VALUES_MAX: Final = 250_000
"""The maximum number of JSON values in a manifest or an image configuration. 4 MiB of real descriptors have about
150,000, while 4 MiB of empty ones would take hundreds of megabytes to parse.
"""

OCI_INDEX: Final = "application/vnd.oci.image.index.v1+json"
OCI_MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
DOCKER_LIST: Final = "application/vnd.docker.distribution.manifest.list.v2+json"
DOCKER_MANIFEST: Final = "application/vnd.docker.distribution.manifest.v2+json"
OCTET_STREAM: Final = "application/octet-stream"
ACCEPT: Final = ", ".join([OCI_INDEX, OCI_MANIFEST, DOCKER_LIST, DOCKER_MANIFEST, "*/*"])
"""The Accept header for manifests of all types. Registries hide manifests whose type is not listed."""

_HEX_LENGTHS: Final[Mapping[str, int]] = {"sha256": 64, "sha512": 128}
_HEX = re.compile(r"[0-9a-f]+")
_NAME = re.compile(r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*)*")
_TAG = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}")
_MANIFEST_TYPE = re.compile(r"application/vnd\.[A-Za-z0-9.+-]*(?:manifest|index)[A-Za-z0-9.+-]*")
_LABEL = r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_REGISTRY = re.compile(rf"(?:{_LABEL}(?:\.{_LABEL})*|\[[0-9a-fA-F:.]{{2,45}}\])(?::[0-9]{{1,5}})?")


class InvalidReferenceError(ValueError):
    """A name, tag, digest or registry does not match the grammar."""


class InvalidDigestError(InvalidReferenceError):
    """A digest does not match the grammar."""


class Hasher(Protocol):
    """The interface of hashlib's objects, whose class name differs between Python versions."""

    def update(self, data: bytes | bytearray | memoryview, /) -> None: ...

    def hexdigest(self) -> str: ...


@dataclass(frozen=True, slots=True, order=True)
class Digest:
    """The content address of an object: an algorithm and its lower-case hexadecimal hash."""

    algorithm: str
    hex: str

    @classmethod
    def parse(cls, text: str) -> Digest:
        """Read `sha256:<64 hex>` or `sha512:<128 hex>`; anything else is an `InvalidDigestError`."""
        algorithm, _, hexadecimal = text.partition(":")
        length = _HEX_LENGTHS.get(algorithm)
        if length is None:
            raise InvalidDigestError(f"digest algorithm {algorithm[:32]!r} is none of sha256, sha512")
        if len(hexadecimal) != length or not _HEX.fullmatch(hexadecimal):
            raise InvalidDigestError(f"a {algorithm} digest has {length} lower-case hexadecimal digits")
        return cls(algorithm, hexadecimal)

    @classmethod
    def of(cls, data: bytes, algorithm: str = "sha256") -> Digest:
        """The digest of `data`."""
        return cls(algorithm, hashlib.new(algorithm, data).hexdigest())

    def hasher(self) -> Hasher:
        """A fresh hash object of this digest's algorithm."""
        return hashlib.new(self.algorithm)

    def matches(self, data: bytes) -> bool:
        """Whether `data` has this digest."""
        return hashlib.new(self.algorithm, data).hexdigest() == self.hex

    def __hash__(self) -> int:
        return hash(self.hex)  # a string caches its hash

    def __str__(self) -> str:
        return f"{self.algorithm}:{self.hex}"


@dataclass(frozen=True, slots=True, order=True)
class Tag:
    """A name that a repository gives to a manifest and may move to another one."""

    name: str

    @classmethod
    def parse(cls, text: str) -> Tag:
        """Read a tag of at most 128 characters."""
        if not _TAG.fullmatch(text):
            raise InvalidReferenceError("a tag is 1 to 128 of A-Z a-z 0-9 _ . - and starts with none of . -")
        return cls(text)

    def __str__(self) -> str:
        return self.name


Reference = Digest | Tag


def parse_reference(text: str) -> Reference:
    """Read the last part of a manifest's path: a digest when it has a colon, else a tag."""
    return Digest.parse(text) if ":" in text else Tag.parse(text)


@dataclass(frozen=True, slots=True, order=True)
class Repository:
    """A repository of a registry: `docker.io`, `library/nginx`."""

    registry: str
    name: str

    @classmethod
    def parse(cls, registry: str, name: str) -> Repository:
        """Check both parts; the registry is a host name or address with an optional port, and is put in lower case."""
        return cls(parse_registry(registry), parse_name(name))

    def __str__(self) -> str:
        return f"{self.registry}/{self.name}"


def parse_registry(text: str) -> str:
    """Read `host`, `host:port`, `[ipv6]` or `[ipv6]:port`; the result is in lower case.

    `index.docker.io` is normalized to `docker.io`, as Docker does.
    """
    check_registry_form(text)
    if text.startswith("["):
        try:
            IPv6Address(text[1:].partition("]")[0])
        except ValueError:
            raise InvalidReferenceError("a registry in brackets is an IPv6 address") from None
    registry = text.lower()
    return DOCKER_HUB if registry == "index.docker.io" else registry


def check_registry_form(text: str) -> None:
    """Check a registry's characters and port. Its brackets may hold only a part of an address, as in a pattern."""
    if len(text) > NAME_CHARACTERS_MAX or not _REGISTRY.fullmatch(text):
        raise InvalidReferenceError("a registry is a host name or an address with an optional port")
    port = text.rpartition(":")[2]
    if port.isdecimal() and ":" in text.rpartition("]")[2] and not 0 < int(port) < 65536:
        raise InvalidReferenceError("the port of a registry is 1 to 65535")


def parse_name(text: str) -> str:
    """Read a repository's name: lower-case path components, none of them `.` or `..`."""
    if len(text) > NAME_CHARACTERS_MAX or not _NAME.fullmatch(text):
        raise InvalidReferenceError("a repository name is lower-case path components of a-z 0-9 . _ -")
    return text


def parse_image_name(text: str) -> tuple[Repository, Reference]:
    """Parse an image name in its usual short form: `nginx` is `docker.io/library/nginx:latest`.

    A digest takes precedence over a tag. As in Docker, the first component is a registry if it has a dot or a colon or
    is `localhost`. A byte order mark and a carriage return, which `$(cat FILE)` leaves around a name, are ignored.
    """
    text = text.removeprefix("\ufeff").removesuffix("\r")
    try:
        return _split_image_name(text)
    except InvalidReferenceError as error:
        raise type(error)(f"{text[:100]!r} is not an image name: {error}") from error


def _split_image_name(text: str) -> tuple[Repository, Reference]:
    name, at, digest = text.partition("@")
    tag = "latest"
    if ":" in name.rpartition("/")[2]:
        name, _, tag = name.rpartition(":")
    registry, slash, rest = name.partition("/")
    if not slash or not is_registry(registry):
        registry = DOCKER_HUB
        rest = name
    if parse_registry(registry) == DOCKER_HUB and "/" not in rest:
        rest = f"library/{rest}"
    repository = Repository.parse(registry, rest)
    parsed_tag = Tag.parse(tag)
    return repository, Digest.parse(digest) if at else parsed_tag


def image_name(text: str) -> str:
    """An image's name in full: `nginx` is `docker.io/library/nginx:latest`. Raises `InvalidReferenceError`."""
    repository, reference = parse_image_name(text)
    return f"{repository}{'@' if isinstance(reference, Digest) else ':'}{reference}"


def is_registry(component: str) -> bool:
    """Whether the first component of an image's name is a registry."""
    return "." in component or ":" in component or component == "localhost"


class Kind(Enum):
    """The two kinds of object that a registry serves. The values are the segments of their URL paths."""

    MANIFEST = "manifests"
    BLOB = "blobs"


@dataclass(frozen=True, slots=True)
class Descriptor:
    """An object's media type, digest and size in bytes. The size is None if the source did not report it.

    `mirror_url` names the host that resolved a tag to this object, if that was a mirror and not the registry.
    """

    media_type: str
    digest: Digest
    size: int | None
    mirror_url: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class ByteRange:
    """One requested byte range: `first-last`, `first-` (`last` is None), or the last `suffix` bytes."""

    first: int = 0
    last: int | None = None
    suffix: int | None = None

    @classmethod
    def parse(cls, header: str | None) -> ByteRange | None:
        """Parse a Range header. Returns None if it is missing or invalid, or has several ranges. RFC 9110 lets a server
        ignore such a header.
        """
        unit, separator, spec = (header or "").partition("=")
        if unit.strip().lower() != "bytes" or not separator:
            return None
        first, dash, last = spec.strip().partition("-")
        if not dash or any(len(part) > RANGE_DIGITS_MAX for part in (first, last)):
            return None
        if any(part and not (part.isascii() and part.isdecimal()) for part in (first, last)):
            return None
        if not first:
            return cls(suffix=int(last)) if last else None
        if last and int(last) < int(first):
            return None
        return cls(int(first), int(last) if last else None)

    @classmethod
    def starting_at(cls, offset: int) -> ByteRange:
        """Everything from `offset` on."""
        return cls(first=offset)

    def resolve(self, size: int) -> range:
        """Return the positions that the range selects in an object of `size` bytes. An empty result calls for status
        416.
        """
        if self.suffix is not None:
            return range(max(0, size - self.suffix), size)
        return range(self.first, size if self.last is None else min(self.last + 1, size))

    def closed(self, size: int | None) -> ByteRange:
        """Turn `first-` into `first-last` for an object of `size` bytes, because some servers require a last position.

        Other forms of range are returned unchanged. So is this one if `size` is None or `first` is beyond the end.
        """
        if size is None or self.last is not None or self.suffix is not None or self.first >= size:
            return self
        return ByteRange(self.first, size - 1)

    def __str__(self) -> str:
        if self.suffix is not None:
            return f"bytes=-{self.suffix}"
        return f"bytes={self.first}-{'' if self.last is None else self.last}"


def is_manifest_type(text: str) -> bool:
    """Whether a media type is that of a manifest or an index, of images or of anything else."""
    return _MANIFEST_TYPE.fullmatch(text) is not None


def check_json_size(data: bytes) -> bytes:
    """Return `data` unchanged, or raise ValueError if it may have more than `JSON_VALUES_MAX` values. This does not
    parse it.
    """
    # Each value in an array or object follows a comma or an opening bracket, so counting those gives an upper bound.
    if len(data) > JSON_VALUES_MAX and sum(map(data.count, b",[{")) > JSON_VALUES_MAX:
        raise ValueError(f"it has more than {JSON_VALUES_MAX:,} JSON values")
    return data


def manifest_media_type(data: bytes) -> str | None:
    """Return a manifest's media type from its bytes, or None if they do not show one.

    Content stores do not keep media types. The type comes from the `mediaType` field if there is one, and otherwise
    from the document's structure, as image-spec's "Compatibility" notes describe.
    """
    try:
        document = json.loads(check_json_size(data))
    except ValueError, RecursionError:
        return None
    if not isinstance(document, dict):
        return None
    media_type = document.get("mediaType")
    if isinstance(media_type, str) and media_type.isascii() and media_type.isprintable():
        return media_type
    if isinstance(document.get("manifests"), list):
        return OCI_INDEX
    if isinstance(document.get("layers"), list) and isinstance(document.get("config"), dict):
        return OCI_MANIFEST
    return None
