"""Mutual TLS between peers with the operator's own CA, in place of pinned keys. Renewals need no restart.

All members have certificates from one CA, which serves only this cluster. Any certificate from that CA is accepted as a
member's, whatever name it has. Every request also carries the MAC of the cluster secret.

The files are checked for each new connection, and read again if they have changed. If they cannot be read or do not
match each other, the last good ones stay in use, because a renewal writes the files one after the other. Each new
connection then tries to read them again, because a lack of file descriptors or permissions can end without any change
to the files.
"""

import logging
import ssl
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from mirror.core.error_text import describe_error
from mirror.core.tls import tls_context

EXPIRED: Final = "certificate has expired"
"""OpenSSL's message for a chain with an expired certificate, which may also be the CA's."""

log = logging.getLogger("mirror.peer_tls")


class TlsFilesError(OSError):
    """The TLS files cannot be used at startup. The message says why."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The PEM files: this node's certificate with its intermediates, its key, and the CA's certificates."""

    certificate: Path
    key: Path
    authority: Path


class PeerTls:
    """Provides server and client contexts from the current files. Raises `TlsFilesError`."""

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        # The state of the files that are in use, and that of the unusable files for which a warning was last logged.
        self._in_use = self._reported = self._state()
        try:
            self._server, self._client = self._read()
        except (OSError, ValueError) as error:
            raise TlsFilesError(f"the TLS files cannot be used: {describe_error(error)}") from error
        self._listener = _context(files, server_side=True)
        self._listener.sni_callback = self._choose

    def server_context(self) -> ssl.SSLContext:
        """Return the listener's context. It needs no replacing: each connection gets the current certificates."""
        return self._listener

    def client_context(self) -> ssl.SSLContext:
        """Return the context for one new connection."""
        self._refresh()
        return self._client

    def has_expired(self) -> bool:
        """Whether this node's certificate or its CA has expired. Peers then close connections without saying why."""
        # `ssl` cannot read the dates in a file, so the two contexts begin a handshake in memory.
        to_client = ssl.MemoryBIO()
        to_server = ssl.MemoryBIO()
        client = self.client_context().wrap_bio(to_client, to_server)
        server = self._server.wrap_bio(to_server, to_client, server_side=True)
        try:
            for side in (client, server, client):
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLError as error:
            return EXPIRED in str(error)
        return False

    def _choose(self, connection: ssl.SSLObject | ssl.SSLSocket, _: str | None, __: ssl.SSLContext) -> None:
        """Give a new connection the current certificates. This is the listener's SNI callback."""
        self._refresh()
        connection.context = self._server

    def _refresh(self) -> None:
        state = self._state()
        if state == self._in_use:
            return
        try:
            self._server, self._client = self._read()
        except (OSError, ValueError) as error:
            if state != self._reported:
                self._reported = state
                log.warning("the new TLS files cannot be used, so the previous ones stay in use: %s", error)
        else:
            self._in_use = state
            log.info("the TLS files have changed, and are used from now on")

    def _read(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        return _context(self._files, server_side=True), _context(self._files, server_side=False)

    def _state(self) -> object:
        """Return a value that changes when a file changes, or when Kubernetes points its symlink to a new file."""
        state: list[object] = []
        for file in (self._files.certificate, self._files.key, self._files.authority):
            try:
                found = file.stat()
            except OSError as error:
                state.append(error.errno)
            else:
                state.append((found.st_ino, found.st_mtime_ns, found.st_size))
        return state


def _context(files: TlsFiles, *, server_side: bool) -> ssl.SSLContext:
    certificate = files.certificate, files.key
    context = tls_context(ca_files=[files.authority], certificate=certificate, server_side=server_side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    return context
