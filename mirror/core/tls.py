"""Builds the TLS contexts for registries, peers and the Kubernetes API.

The agent should accept the CAs that containerd accepts. So it does not use `ssl.create_default_context`, which refuses
a CA without key usage or key identifiers. The trusted certificate may be a root, an intermediate or the server's own.

Go also reads every file in the directories of `SSL_CERT_DIR`, whereas OpenSSL finds only files that are named by their
hash. The agent follows Go, so that a pod can use the trust store of its node, whatever the distribution.
"""

import os
import re
import ssl
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from mirror.core.paths import is_file

if TYPE_CHECKING:
    from collections.abc import Iterable

BUNDLE_BYTES_MAX: Final = 4 * 1024 * 1024
SYSTEM_BUNDLES: Final = (
    Path("/etc/ssl/certs/ca-certificates.crt"),  # Debian, Ubuntu, Alpine
    Path("/etc/pki/tls/certs/ca-bundle.crt"),  # RHEL
    Path("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"),  # Fedora
    Path("/etc/ssl/ca-bundle.pem"),  # SUSE
)
_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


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

    `system_cas` is for registries, caches and proxies. Like Go, such a context also accepts a server without secure
    renegotiation (RFC 5746), and never renegotiates.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = not (skip_verify or server_side)
    context.verify_mode = ssl.CERT_NONE if skip_verify else ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(["http/1.1"])
    if system_cas:
        context.options |= ssl.OP_LEGACY_SERVER_CONNECT | ssl.OP_NO_RENEGOTIATION
    if system_cas and not skip_verify:
        _load_directories(context, _load_bundle(context))
    for file in ca_files:
        context.load_verify_locations(file)
    if certificate is not None:
        # Without a password, OpenSSL would prompt at the terminal for an encrypted key.
        context.load_cert_chain(*certificate, password="")
    return context


def _load_bundle(context: ssl.SSLContext) -> Path | None:
    """Trust `SSL_CERT_FILE` or else the system's bundle, and return that file.

    A Python with its own OpenSSL, such as conda's, would use its own bundle, which lacks a company's CAs.
    """
    if not os.environ.get("SSL_CERT_FILE"):
        for bundle in SYSTEM_BUNDLES:
            with suppress(OSError):
                context.load_verify_locations(bundle, None if os.environ.get("SSL_CERT_DIR") else bundle.parent)
                return bundle
    context.load_default_certs()
    default = ssl.get_default_verify_paths().cafile
    return Path(default) if default else None


def _load_directories(context: ssl.SSLContext, bundle: Path | None) -> None:
    """Trust the certificates in `SSL_CERT_DIR`. Dangling links, unreadable files and other content are skipped."""
    found: set[bytes] = set()
    for directory in filter(None, os.environ.get("SSL_CERT_DIR", "").split(":")):
        with suppress(OSError):
            found.update(*map(_certificates_in, Path(directory).iterdir()))
    # Parsing is the slow part, and the default bundle has most of these certificates.
    if found and bundle:
        found -= _certificates_in(bundle)
    for certificate in sorted(found):
        with suppress(ssl.SSLError):
            context.load_verify_locations(cadata=certificate.decode("ascii", "ignore"))


def _certificates_in(file: Path) -> set[bytes]:
    with suppress(OSError):
        if is_file(file):
            with file.open("rb") as opened:
                return set(_CERTIFICATE.findall(opened.read(BUNDLE_BYTES_MAX)))
    return set()
