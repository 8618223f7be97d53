"""The errors with which a registry's certificate is rejected."""

import ssl

from mirror.upstream.error_responses import OutageError


def caused_by(cause: Exception) -> OutageError:
    error = OutageError("no answer")
    error.__cause__ = cause
    return error


def rejected_certificate(code: int) -> OutageError:
    cause = ssl.SSLCertVerificationError()
    cause.verify_code = code
    return caused_by(cause)


UNKNOWN_CA, EXPIRED = rejected_certificate(20), rejected_certificate(10)
