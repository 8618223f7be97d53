"""Classifies a registry's answers without content: a refusal, a rate limit, an error or an outage.

An *outage* is the absence of an answer: no connection, a timeout, or a gateway that reports one of these (502, 503 or
504 without Retry-After). Everything else shows that the registry is up, so `unreachable = "open"` does not apply.

Source: RFC 9110 sections 10.2.3 (Retry-After) and 5.6.7 (dates); RFC 6585 section 4 (429).
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Final

from mirror.core.errors import OverQuotaError, RefusedError, UnavailableError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from mirror.core.http_client.response import Response

RETRY_S: Final = 1.5
"""The backoff after a registry's error without Retry-After. Clients wait for that registry once, for a few
seconds (`mirror.upstream.health`)."""
RETRY_QUOTA_S: Final = 1.0
"""The backoff after a 429 without Retry-After, which is often a limit per second. It grows if the errors last."""
RETRY_S_MAX: Final = 3600.0
"""The limit for Retry-After, whose value may be wrong."""
REFUSAL_BYTES_MAX: Final = 64 * 1024

RELAYED_HEADERS: Final = ("WWW-Authenticate", "Content-Type", "Docker-Distribution-Api-Version", "Retry-After")
REDIRECTED_HEADER: Final = "Skvaller-Redirected-To"
"""Added to a refusal that comes from another host than the registry, after a redirect. It names that host."""

_GATEWAY_ERRORS: Final = frozenset({502, 503, 504})
_CERTIFICATE_EXPIRED: Final = 10  # X509_V_ERR_CERT_HAS_EXPIRED: every runtime rejects it too


class OutageError(UnavailableError):
    """The registry did not answer."""


class CutOffError(OutageError):
    """The request was not sent, because only the runtime reaches the registry."""


class TokenServerError(UnavailableError):
    """A registry's token server did not answer, or issued no token. The cause says why."""


class LoginMissingError(RefusedError):
    """The refusal of a cache that has never served the agent. It shows a missing login, and not an outage."""


class InconclusiveError(UnavailableError):
    """The registry is up, and neither authorized nor refused the client: a login page, a rate limit, an error."""


@contextmanager
def inconclusive_unless_outage() -> Iterator[None]:
    """Turn every `UnavailableError` that is not an `OutageError` into an `InconclusiveError`."""
    try:
        yield
    except OutageError:
        raise
    except UnavailableError as error:
        raise InconclusiveError(str(error), error.retry_s) from error


def not_allowed(registry: str) -> UnavailableError:
    """The error for a request that the runtime's files forbid."""
    return UnavailableError(f"{registry} is not contacted: `capabilities` in its hosts.toml do not allow this request")


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """An error, its cause, and so on."""
    while error is not None:
        yield error
        error = error.__cause__


def is_caused_by(error: BaseException, *kinds: type[BaseException]) -> bool:
    """Whether an error or one of its causes is of one of these kinds."""
    return any(isinstance(each, kinds) for each in causes(error))


def lacks_ca(error: BaseException) -> bool:
    """Whether a request failed for a certificate that the runtime may trust, or a file that only the runtime sees."""
    return any(
        isinstance(each, FileNotFoundError)
        or (isinstance(each, ssl.SSLCertVerificationError) and each.verify_code != _CERTIFICATE_EXPIRED)
        for each in causes(error)
    )


async def read_failure(registry: str, response: Response, read_s_max: float) -> RefusedError | UnavailableError:
    """The error for a response without content. Closes the response.

    A refusal needs only its status and challenge, so a body that breaks off or is too large is dropped.
    """
    body = b""
    try:
        status, retry_s = response.status, read_retry_s(response.headers)
        if status == 429 or (status >= 500 and retry_s is not None):
            message = f"{registry} answered {status}: it limits the request rate (toomanyrequests), or is overloaded"
            return OverQuotaError(message, retry_s or RETRY_QUOTA_S)
        if status == 501:  # it does not know the method, which others call 405
            status = 405
        if not 400 <= status < 500:
            is_outage = status in _GATEWAY_ERRORS and not response.other_origin
            return (OutageError if is_outage else UnavailableError)(f"{registry} answered {status}", RETRY_S)
        with suppress(OSError, ValueError):
            async with asyncio.timeout(read_s_max):
                body = await response.read_whole(REFUSAL_BYTES_MAX)
    finally:
        response.close()
    headers = tuple((name, value) for name in RELAYED_HEADERS for value in response.headers.getall(name, ()))
    if response.other_origin:
        headers += ((REDIRECTED_HEADER, response.other_origin),)
    return RefusedError(status, headers, body)


def read_retry_s(headers: Mapping[str, str]) -> float | None:
    """Retry-After in seconds; None if it is missing or invalid.

    A date is relative to the response's Date, so that the clocks need not agree.
    """
    text = headers.get("Retry-After", "").strip()
    if text.isascii() and text.isdecimal():
        seconds = float(text[:18])
    else:
        until = _read_date(text)
        if until is None:
            return None
        seconds = (until - (_read_date(headers.get("Date", "")) or datetime.now(UTC))).total_seconds()
    return min(seconds, RETRY_S_MAX) if seconds > 0 else RETRY_S


def _read_date(text: str) -> datetime | None:
    try:
        date = parsedate_to_datetime(text)
    except (ValueError, TypeError, IndexError, OverflowError):
        return None
    return date if date.tzinfo else date.replace(tzinfo=UTC)
