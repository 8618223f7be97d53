"""Makes the self-signed certificates with which an agent proves who it is, and the listeners' contexts for them.

`ssl` cannot make a key. `cryptography` can, but would stay in memory with a second OpenSSL, so it runs in a child
process (`mirror.core.new_certificate`).
"""

import ctypes
import os
import ssl
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

CHILD_S_MAX: Final = 60.0
"""How long the child process may take. It needs about 0.1 s of CPU, of which a starting node can be very short."""
_MFD_CLOEXEC: Final = 1


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its private key, in PEM."""

    certificate: str
    key: str = field(repr=False)

    @classmethod
    def generate(cls, hosts: Iterable[str] = ()) -> KeyPair:
        """Make a P-256 key, and a certificate for `hosts` that never expires. Blocks. Raises `OSError`."""
        # -P keeps the program's directory off the import path, where its neighbours would hide other modules.
        program = Path(__file__).with_stem("new_certificate")  # the slim image has only .pyc files
        command = [sys.executable, "-P", str(program), *hosts]
        try:
            child = subprocess.run(command, capture_output=True, text=True, check=False, timeout=CHILD_S_MAX)  # noqa: S603
        except subprocess.TimeoutExpired:
            raise OSError(f"cannot make a TLS key within {CHILD_S_MAX:g} s") from None
        if child.returncode or not child.stdout:
            cause = child.stderr.strip().rpartition("\n")[2] or f"exit status {child.returncode}"
            raise OSError(f"cannot make a TLS key: {cause}")
        return cls.parse(child.stdout)

    @classmethod
    def parse(cls, text: str) -> KeyPair:
        """Split a text that has the certificate, and then the key. `server_context` checks them."""
        certificate, footer, key = text.partition(f"{ssl.PEM_FOOTER}\n")
        return cls(certificate + footer, key)

    def server_context(self) -> ssl.SSLContext:
        """Return a listener's context, for TLS 1.2 and 1.3. The key reaches no disk.

        A runtime that was built for FIPS with Go 1.23 or earlier has only TLS 1.2.
        Raises `OSError`, also if the key is not that of the certificate.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0  # no client resumes a session
        context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION  # both are for TLS 1.2
        with os.fdopen(_memory_file(), "w") as file:  # `ssl` reads keys only from paths
            file.write(self.certificate + self.key)
            file.flush()
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
        return context


def _memory_file() -> int:
    """Return the descriptor of a new memfd. Portable builds of Python lack `os.memfd_create`. Raises `OSError`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"skvaller-key", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
