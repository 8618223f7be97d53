"""Interprets the head of an HTTP response from a peer or a registry.

`read_head` raises `UnavailableError` for a head that promises the wrong bytes: an encoded body, a wrong length or
range, or a length or range that cannot be parsed. `mirror.core.http_client.response` reads the body.
"""

import re
import zlib
from collections.abc import Mapping
from math import inf
from typing import TYPE_CHECKING, Final, Protocol

from mirror.core.content.verification import VERIFY_FIRST_BYTES_MAX
from mirror.core.error_text import describe_error
from mirror.core.errors import UnavailableError, without_credentials
from mirror.core.oci import OCTET_STREAM, Descriptor, Digest, InvalidReferenceError, Kind, is_manifest_type

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from mirror.core.content.source import Request

SIZE_DIGITS_MAX: Final = 18
_CONTENT_RANGE = re.compile(
    rf"bytes (\d{{1,{SIZE_DIGITS_MAX}}})-(\d{{1,{SIZE_DIGITS_MAX}}})/(\d{{1,{SIZE_DIGITS_MAX}}}|\*)"
)
_UNSATISFIED_RANGE = re.compile(rf"bytes \*/(\d{{1,{SIZE_DIGITS_MAX}}})")
_QUERY = re.compile(r"\?\S+")
_MEDIA_TYPE = re.compile(r"[A-Za-z0-9!#$&^_.+-]{1,127}/[A-Za-z0-9!#$&^_.+-]{1,127}")

REGISTRY_SILENCE_S: Final = 330.0
"""How long a registry may send nothing in the middle of a blob before the agent gives up.

This is longer than the five minutes that containerd waits by default (`image_pull_progress_timeout`).
`mirror.core.content.resuming` starts to look for another source much sooner.
"""

OPENED: Final = frozenset({200, 206, 416})
"""The statuses of a GET that describe the object: all its bytes, a range, or a range that is beyond its end."""


class Headers(Mapping[str, str]):
    """The headers of a response. Names are case-insensitive, and indexing returns the first header with that name."""

    def __init__(self) -> None:
        self._values: dict[str, list[str]] = {}

    def add(self, name: str, value: str) -> None:
        """Add a header."""
        self._values.setdefault(name.lower(), []).append(value)

    def getall(self, name: str, default: Sequence[str] = ()) -> Sequence[str]:
        """Return the values of all headers with this name."""
        return self._values.get(name.lower(), default)

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()][0]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


class Head(Protocol):
    """The status and headers of a response, from any HTTP client."""

    @property
    def status(self) -> int:
        """The status code."""
        ...

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers, with case-insensitive names."""
        ...


def read_head(request: Request, response: Head) -> tuple[Descriptor, range | None, int]:
    """Interpret the response to a GET by digest, whose status is in `OPENED`. Raises `UnavailableError` if it is
    unusable.

    Returns three values:

    - The object's descriptor.
    - The positions in the object that the caller will get. They are None if the size is unknown, and empty if the
      requested range is beyond the end.
    - The number of body bytes to skip first. It is 0 unless the server ignored the range and sends the whole object.
    """
    descriptor, positions, skip = _read_head(request, response)
    if request.size is not None and descriptor.size not in {None, request.size}:
        raise UnavailableError(f"it has {descriptor.size} bytes of the object's {request.size}")
    return descriptor, positions, skip


def _read_head(request: Request, response: Head) -> tuple[Descriptor, range | None, int]:
    if response.status == 416:
        match = _UNSATISFIED_RANGE.fullmatch(response.headers.get("Content-Range", ""))
        if match is None or request.range is None or request.range.resolve(int(match[1])):
            raise UnavailableError(f"it refused {request.range} without a reason")
        return Descriptor(OCTET_STREAM, request.digest, int(match[1])), range(0), 0
    media_type = read_media_type(request, response)
    if response.status == 206:
        match = _CONTENT_RANGE.fullmatch(response.headers.get("Content-Range", ""))
        size = request.size if match is None or match[3] == "*" else int(match[3])
        if match is None or size is None or request.range is None:
            raise UnavailableError("a partial answer without a usable Content-Range")
        first = int(match[1])
        last = int(match[2])
        positions = request.range.resolve(size)
        if positions != range(first, last + 1):
            raise UnavailableError(f"bytes {first}-{last} of {size} came instead of {request.range}")
        refuse_encoded(response, size, request.size)
        return Descriptor(media_type, request.digest, size), positions, 0
    length = read_length(response)
    if length == 0 and not request.digest.matches(b""):
        raise UnavailableError("an answer without a body")
    refuse_encoded(response, length, request.size)
    if length is None:  # a chunked body has no length, so use the size from the manifest
        length = request.size
    descriptor = Descriptor(media_type, request.digest, length)
    if request.range is None:
        return descriptor, None if length is None else range(length), 0
    if length is None:
        raise UnavailableError("a range was asked for, and an answer of unknown length came")
    # The server ignored the range, which RFC 9110 section 14.2 allows. Skip the bytes that were not requested.
    positions = request.range.resolve(length)
    return descriptor, positions, positions.start if positions else 0


def read_descriptor(request: Request, response: Head) -> Descriptor | None:
    """Return the descriptor in a 200 response to a HEAD, or None if a header that clients need is missing or
    invalid.
    """
    try:
        digest = request.reference
        if not isinstance(digest, Digest):
            digest = Digest.parse(response.headers.get("Docker-Content-Digest", ""))
        descriptor = Descriptor(read_media_type(request, response), digest, read_length(response))
    except InvalidReferenceError, UnavailableError:
        return None
    if request.kind is Kind.MANIFEST and not is_manifest_type(descriptor.media_type):
        return None
    # Some servers report a length of 0 for every HEAD, because no body follows.
    return descriptor if descriptor.size or digest.matches(b"") else None


def read_media_type(request: Request, response: Head) -> str:
    """Return the media type that the server reports for a manifest, or `OCTET_STREAM` if it is invalid. A blob is
    always `OCTET_STREAM`.
    """
    media_type = response.headers.get("Content-Type", "").partition(";")[0].strip()
    return OCTET_STREAM if request.kind is Kind.BLOB or not _MEDIA_TYPE.fullmatch(media_type) else media_type


def is_page(response: Head) -> bool:
    """Whether a response is a web page, such as a login form or a proxy's error page."""
    return response.headers.get("Content-Type", "").partition(";")[0].strip().lower() == "text/html"


def read_length(response: Head) -> int | None:
    """Return the Content-Length, or None if it is missing. Raises `UnavailableError` if it is invalid."""
    text = response.headers.get("Content-Length")
    if text is None:
        return None
    if not (text.isascii() and text.isdecimal() and len(text) <= SIZE_DIGITS_MAX):
        raise UnavailableError("the Content-Length is not a number")
    return int(text)


def refuse_encoded(response: Head, length: int | None = None, size: int | None = None) -> None:
    """Raise `UnavailableError` if a body has a Content-Encoding and could reach the client with wrong bytes.

    `length` is the object's size according to the response, and `size` its size according to the manifest.

    Some servers report an encoding for a compressed layer although they send it unchanged. So a body with an encoding
    is accepted in two cases:

    - `length` is known and equals `size`.
    - The object is small enough to be verified before it is sent. Its size is `length`, or else `size`. If both are
      unknown, it counts as large.
    """
    encoding = read_encoding(response)
    if encoding and (length is None or length != size) and (length or size or inf) > VERIFY_FIRST_BYTES_MAX:
        raise UnavailableError(f"the body is encoded as {encoding[:32]!r}, although it was asked for as it is")


def read_encoding(response: Head) -> str:
    """Return the Content-Encoding in lower case, or "" if the body is not encoded."""
    encoding = response.headers.get("Content-Encoding", "").strip().lower()
    return "" if encoding == "identity" else encoding


def decode(data: bytes, encoding: str, bytes_max: int) -> bytes:
    """Decode a body with an encoding from `read_encoding`. Raises ValueError, also if the result exceeds
    `bytes_max`.
    """
    if not encoding:
        return data
    if encoding not in {"gzip", "x-gzip", "deflate"}:
        raise ValueError(f"a body that is encoded as {encoding[:32]!r}")
    decoder = zlib.decompressobj(wbits=zlib.MAX_WBITS | 32)  # detects the zlib or gzip format from the header
    try:
        decoded = decoder.decompress(data, bytes_max)
    except zlib.error as error:
        raise ValueError(f"a body that is not {encoding}: {error}") from error
    if decoder.unconsumed_tail or not decoder.eof:
        raise ValueError(f"a body of more than {bytes_max} bytes, or not all of it")
    return decoded


def reason(error: BaseException) -> str:
    """Describe an error briefly, without secrets.

    Credentials are removed, and so are the queries of URLs, which may hold signatures. Invalid text is escaped.
    """
    return _QUERY.sub("?...", without_credentials(describe_error(error))).encode(errors="backslashreplace").decode()
