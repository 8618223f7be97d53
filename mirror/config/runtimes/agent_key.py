"""The key by which a runtime tells the agent from another program on its client ports.

Without it, any local user could take the port of a stopped agent, collect registry passwords and answer for tags.

The *key file* lies beside `epoch_file`, and has the certificate and the key. `skvaller configure` makes it, because
that command may run before the agent does, and removes it if `encrypt` is off. The agent follows the file,
so it serves the certificate that `configure` has given to the runtimes. If the two differ anyway, the handshake fails
and the runtime uses the registry. Pushed names have no registry, so a running agent restores a lost key from its
memory, and a starting one renews the runtimes' certificates (`mirror.config.runtimes.stale_certificates`).

The file has mode 0600, and the certificate never expires.

An agent without `epoch_file` has no key file, so the runtimes' files name it by `http`.
"""

import fcntl
import os
import ssl
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from mirror.config.runtimes.atomic_files import (
    Action,
    Change,
    FileTextError,
    guarded,
    is_rehearsed,
    read,
    remove,
    replace,
)
from mirror.core.key_pair import KeyPair

if TYPE_CHECKING:
    from pathlib import Path

HOSTS: Final = ("127.0.0.1", "::1", "localhost")
"""The names of the agent for which the certificate is valid."""
PATH: Final = "/-/certificate"
"""The route at which the agent returns its certificate (`mirror.admin.api.certificate`)."""


def key_file(epoch_file: Path) -> Path:
    """Return the path of the key file."""
    return epoch_file.with_name(f"{epoch_file.name}.tls")


def can_name_certificate(mirror: str) -> bool:
    """Whether the agent's certificate is valid for the URL `mirror`. An https URL is another server's."""
    try:
        url = urlsplit(mirror)
        return url.scheme == "http" and url.hostname in HOSTS and url.port is not None
    except ValueError:
        return False


def provide_key(file: Path, kept: KeyPair | None = None) -> KeyPair:
    """Return the key in `file`. If it has none that works, write `kept` or a new one. Blocks. Raises `OSError`."""
    if is_rehearsed():
        return read_key(file) or KeyPair.generate(HOSTS)
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory = os.open(file.parent, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)  # two commands at once must not make a key each
        if pair := read_key(file):
            return pair
        pair = kept or KeyPair.generate(HOSTS)
        replace(file, pair.certificate + pair.key, 0o600)
        if os.geteuid() == 0:  # the agent may run as another user, who then owns the directory
            os.chown(file, os.fstat(directory).st_uid, -1, follow_symlinks=False)
        return pair
    finally:
        os.close(directory)


def remove_key(file: Path) -> list[Change]:
    """Remove the key file, and return the change if there was one."""

    def unlink() -> Change:
        remove(file, 0)
        return Change(file, Action.REMOVED)

    return [guarded(file, unlink)] if os.access(file, os.F_OK) else []


class ServedKey:
    """The key that the client ports serve. With `encrypt`, it outlasts the loss of `file` until the agent stops."""

    def __init__(self, file: Path | None, *, encrypt: bool) -> None:
        self.file = file
        self.encrypt = encrypt
        self._version: tuple[int, int] | None = None
        self._pair: KeyPair | None = None
        self._context: ssl.SSLContext | None = None

    def context(self) -> ssl.SSLContext | None:
        """Return the context for a new connection, or None if there is no key."""
        self._refresh()
        return self._context

    def certificate(self) -> str:
        """Return the certificate in PEM, or "" if there is no key."""
        self._refresh()
        return self._pair.certificate if self._pair else ""

    def provide(self) -> str:
        """Restore or make the key file if it has no key, and return the certificate. Blocks. Raises `OSError`."""
        assert self.file is not None
        return provide_key(self.file, self._pair).certificate

    def _refresh(self) -> None:
        if self.file is None:
            return
        if not self.encrypt and not os.access(self.file, os.F_OK):
            self._context = None
            self._pair = None
        with suppress(OSError):
            status = self.file.stat()
            version = status.st_ino, status.st_ctime_ns
            if version == self._version:
                return
            if pair := read_key(self.file):
                self._context = pair.server_context()
                self._pair = pair
            self._version = version


def read_key(file: Path) -> KeyPair | None:
    """Return the key in `file`, or None if it is missing or no runtime would accept it. Raises `OSError`."""
    try:
        pair = KeyPair.parse(read(file) or "")
        _shake_hands(pair)
    except FileTextError, ValueError, ssl.SSLError:
        return None
    # In a directory such as /tmp, any user could have made the file.
    return pair if file.stat().st_uid in {0, os.geteuid(), file.parent.stat().st_uid} else None


def _shake_hands(pair: KeyPair) -> None:
    """Check the key, the dates and the address, which `ssl` does only in a handshake. Raises `ssl.SSLError`."""
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    trusting.load_verify_locations(cadata=pair.certificate)
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client = trusting.wrap_bio(to_client, to_server, server_hostname=HOSTS[0])
    server = pair.server_context().wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
