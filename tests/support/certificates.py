"""Writes the files for TLS between peers."""

from datetime import UTC, datetime
from pathlib import Path

import trustme

from mirror.p2p.peers.tls import TlsFiles


def write(
    directory: Path, authority: trustme.CA, trusted: trustme.CA | None = None, *, expired: bool = False
) -> TlsFiles:
    """Write a node's certificate, key and CA files, as a tool that renews them does."""
    directory.mkdir(exist_ok=True)
    files = TlsFiles(directory / "tls.crt", directory / "tls.key", directory / "ca.crt")
    issued = authority.issue_cert("node.example", not_after=datetime(2020, 1, 1, tzinfo=UTC) if expired else None)
    issued.private_key_pem.write_to_path(str(files.key))
    files.certificate.write_bytes(b"".join(part.bytes() for part in issued.cert_chain_pems))
    (trusted or authority).cert_pem.write_to_path(str(files.authority))
    return files
