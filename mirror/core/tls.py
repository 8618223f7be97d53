"""Builds the TLS contexts for registries, peers and the Kubernetes API.

The agent should accept the CAs that containerd accepts, on every version of Python. So it does not use
`ssl.create_default_context`, which is stricter than Go in two ways. From Python 3.13 on, it refuses a CA without key
usage or key identifiers. Before 3.13, it accepts only a root certificate as a CA.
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
    """Return a context that requires a trusted certificate from the other side, unless `skip_verify` is set.

    `certificate` has the paths of this side's certificate and key. The key is None if both are in one file. This
    function reads files, and raises `OSError`.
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
        # Without a password, OpenSSL would prompt at the terminal for an encrypted key.
        context.load_cert_chain(*certificate, password="")
    return context
