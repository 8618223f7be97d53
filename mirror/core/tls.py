"""The one function that builds TLS contexts: for registries, peers and the Kubernetes API.

Its contexts trust what Go trusts with the same files, on every version of Python. `ssl.create_default_context` does
not: from 3.13 on it refuses a CA without key usage or key identifiers, and before 3.13 it accepts only a root as a CA.
"""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path


def tls_context(
    *,
    ca_files: Iterable[Path] = (),
    system_cas: bool = False,
    certificate: tuple[Path, Path | None] | None = None,
    skip_verify: bool = False,
    server_side: bool = False,
) -> ssl.SSLContext:
    """A context that requires a trusted certificate from the other side. Reads files, and raises `OSError`.

    `certificate` is this side's certificate and key; the key is None if both are in one file.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = not (skip_verify or server_side)
    context.verify_mode = ssl.CERT_NONE if skip_verify else ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(["http/1.1"])
    if system_cas and not skip_verify:
        context.load_default_certs()
    for file in ca_files:
        context.load_verify_locations(file)
    if certificate is not None:
        context.load_cert_chain(*certificate, password="")  # or OpenSSL would prompt for one at the terminal
    return context
