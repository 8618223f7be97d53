"""Turns exceptions from the operating system and from libraries into short, readable messages (`describe_error`).

aiohttp is slow to import, so its exceptions are recognized by their names and attributes.
"""

import errno
import os
import re
import socket
from typing import Any, Final

from mirror.core.addresses import host_port

_CONNECTION: Final = {
    errno.ECONNREFUSED: "the connection{to} was refused",
    errno.ECONNRESET: "the connection{to} was reset",
    errno.EPIPE: "the connection{to} was reset",
    errno.EHOSTUNREACH: "there is no route{to}",
    errno.ENETUNREACH: "there is no route{to}",
    errno.ETIMEDOUT: "the request timed out",
}
_NUMBER: Final = re.compile(r"\[Errno (\d+)\]")
_OF_GRPC: Final = re.compile(r"failed to connect to all addresses; last error: .* error: ")
"""The prefix that gRPC puts before the operating system's message."""
_DISCONNECTED: Final = "ServerDisconnectedError"


def describe_error(error: BaseException, *, with_file: bool = True) -> str:
    """Return a short message for an exception. An unknown kind gets its own text, or else its class name.

    The message of a file error, such as "No such file or directory", starts with the file's name. Pass
    `with_file=False` if the caller already names the file.
    """
    host = getattr(error, "host", None)
    port = getattr(error, "port", None)
    # `to` is inserted into messages: " to host:port", or "" if the exception names no server.
    to = f" to {host_port(str(host), port)}" if host and port else ""
    if type(error).__name__ == _DISCONNECTED:
        return "the connection was closed without an answer"
    cause = getattr(error, "certificate_error", None) or getattr(error, "os_error", None) or error
    if isinstance(cause, TimeoutError):
        return _CONNECTION[errno.ETIMEDOUT]
    if isinstance(cause, socket.gaierror):
        return f"the name {host} cannot be resolved" if host else str(cause.strerror)
    if hasattr(cause, "library") or hasattr(cause, "verify_message"):  # an `ssl.SSLError`
        return _of_openssl(cause, to)
    if isinstance(cause, OSError):
        return _of_system(cause, to, with_file=with_file)
    return f"it is not {cause.encoding.upper()}" if isinstance(cause, UnicodeDecodeError) else _own_message(cause)


def _own_message(error: BaseException) -> str:
    if callable(details := getattr(error, "details", None)):  # a gRPC error
        return _OF_GRPC.sub("", str(details() or "it gives no reason"))
    return str(error) or type(error).__name__


def _of_openssl(error: Any, to: str) -> str:
    if problem := getattr(error, "verify_message", None):
        return f"the certificate is not trusted: {problem}"
    problem = error.reason.replace("_", " ").lower() if error.reason else "it is not valid PEM"
    return f"TLS failed{to}: {problem}" if to else problem


def _of_system(error: OSError, to: str, *, with_file: bool) -> str:
    # If the addresses of a host failed in different ways, the error numbers appear only in the text.
    numbers = {error.errno} if error.errno else set(map(int, _NUMBER.findall(str(error))))
    if not error.filename and (template := next((_CONNECTION[each] for each in _CONNECTION if each in numbers), "")):
        return template.format(to=to)
    if not error.errno or error.strerror != os.strerror(error.errno):  # the error has a more specific message
        return str(error.strerror or _own_message(error))
    file = error.filename if with_file and isinstance(error.filename, str | bytes | os.PathLike) else ""
    reason = os.strerror(error.errno)
    return f"{os.fsdecode(file)}: {reason}" if file else reason
