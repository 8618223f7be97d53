"""The exceptions for a request that cannot be served, and the table of OCI error codes and their HTTP statuses.

A *source* raises a subclass of `SourceError`. `mirror.pull.oci_api.endpoints` turns it into a status and the JSON error
body of the distribution specification. The statuses were chosen by testing real containerd: after a 404 or 503 it
fetches the object from the registry itself. It retries a 429 six times without a pause, so no error code has that
status.

Only the registry knows that an object does not exist. So in an outage the agent answers 503 instead of 404.
"""

import re
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

import orjson

_USER: Final = re.compile(r"(?<=://)[^/?#\s\"]*@")
_QUERY: Final = re.compile(r"(://[^?\s\"]*\?)[^\s\"]+")


class Code(Enum):
    """Error codes of the distribution specification ("Error Codes") that this mirror uses."""

    BLOB_UNKNOWN = "BLOB_UNKNOWN"
    MANIFEST_UNKNOWN = "MANIFEST_UNKNOWN"
    NAME_UNKNOWN = "NAME_UNKNOWN"
    NAME_INVALID = "NAME_INVALID"
    DIGEST_INVALID = "DIGEST_INVALID"
    DENIED = "DENIED"
    UNSUPPORTED = "UNSUPPORTED"
    RANGE_INVALID = "RANGE_INVALID"
    UNAVAILABLE = "UNAVAILABLE"

    @property
    def status(self) -> int:
        """The HTTP status that goes with this code."""
        return _STATUS[self]


_STATUS = {
    Code.BLOB_UNKNOWN: 404,
    Code.MANIFEST_UNKNOWN: 404,
    Code.NAME_UNKNOWN: 404,
    Code.NAME_INVALID: 400,
    Code.DIGEST_INVALID: 400,
    Code.DENIED: 403,
    Code.UNSUPPORTED: 405,
    Code.RANGE_INVALID: 416,
    Code.UNAVAILABLE: 503,
}


def error_body(code: Code, message: str) -> bytes:
    """The JSON body that goes with an error's status."""
    return orjson.dumps({"errors": [{"code": code.value, "message": message}]})


class RequestError(Exception):
    """The request itself is invalid or not allowed, so no source is tried."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code


class SourceError(Exception):
    """A source could not serve the request. Another source may succeed."""


class NotFoundError(SourceError):
    """The source responded that it does not have the object."""


class UnusableError(SourceError):
    """The source responded, but the agent cannot pass the response on. For example, a list is incomplete or too
    large.
    """


class UnavailableError(SourceError):
    """The source timed out, broke off, or sent an invalid response.

    `retry_s` is how long to wait before a retry, or 0 if that is unknown. It comes from Retry-After, or is a default
    for the kind of failure.
    """

    def __init__(self, message: str = "", retry_s: float = 0.0) -> None:
        super().__init__(message)
        self.retry_s = retry_s


class NoBodyError(UnavailableError):
    """The server is reachable and accepted the request, but sent none of the body."""


class NotYetError(UnavailableError):
    """The object is being downloaded, but its first bytes have not arrived. The caller can retry at once."""


class FullError(UnavailableError):
    """All upload slots of a peer are in use, which is not a fault. `alternatives` are other members to try.

    `in_pieces` is true if so many nodes want the object that it should be downloaded in pieces (`mirror.p2p.pieces`).
    """

    def __init__(self, alternatives: tuple[str, ...], *, in_pieces: bool = False) -> None:
        super().__init__("all its upload slots are taken")
        self.alternatives = alternatives
        self.in_pieces = in_pieces


class OverQuotaError(UnavailableError):
    """The registry is rate limiting: it sent 429, or a server error with Retry-After."""


class NoSourceLeftError(UnavailableError):
    """A download broke off, and no other source can continue it. An immediate retry will not help."""


class LeftBehindError(UnavailableError):
    """The transfer can no longer serve this reader, for example because the reader was too slow.

    The source is not at fault.
    """


class TooSlowError(UnavailableError):
    """This agent ended a download because the peer failed a probe, or stopped sending."""


class PieceEndedError(UnavailableError):
    """A peer was forwarding a piece while receiving it, and its own download ended.

    This is routine: the downloader requests the piece from another node.
    """


class CorruptError(UnavailableError):
    """The bytes from the source do not match the requested digest."""


@dataclass(eq=False)
class RefusedError(SourceError):
    """The registry refused this client. Its response is passed on to that client, and never shared with other clients.

    `headers` are those that the client needs to react, such as the complete WWW-Authenticate challenge.
    """

    status: int
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes = b""

    def __str__(self) -> str:
        return f"the registry answered {self.status}"

    @property
    def has_challenge(self) -> bool:
        """Whether the response is a 401 with a WWW-Authenticate challenge."""
        return self.status == 401 and any(_is_challenge(name) for name, _ in self.headers)

    def without_challenge(self) -> RefusedError:
        """Return a copy without the challenge, for a client that should not retry."""
        return replace(self, headers=tuple(each for each in self.headers if not _is_challenge(each[0])))


def _is_challenge(name: str) -> bool:
    return name.lower() == "www-authenticate"


def without_credentials(text: str) -> str:
    """Remove user names, passwords and queries, which may contain tokens, from the URLs in a text."""
    return _QUERY.sub(r"\1...", _USER.sub("", text)) if "://" in text else text
