"""A plain HTTP client that runs next to a node's runtime and reports how each response ended. It never retries.

    python -m tests.integration.witness PORT REPOSITORY LAYOUT ASKED DIGEST...

LAYOUT has the correct bytes. ASKED is the bad server's request log, or "". With a log, the witness requests an object
only once it is listed there, so that the runtime's request comes first and meets the fault. The witness logs its own
requests next to that file, so that the fault can wait for it. It prints one `Ending` per digest, as JSON.
"""

import errno
import json
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

POLL_S = 0.002
ASKED_S = 60.0
"""How long the runtime may take to ask."""
SILENCE_S = 40.0
"""The socket timeout, which is longer than an agent may go without sending."""
EOF = "EOF"
WITNESSED = "witnessed"
"""The name of the file in which the witness logs its requests, one digest per line. It is created at the start."""


@dataclass(frozen=True)
class Ending:
    """How one response ended: its status, the bytes received, whether they were right, and `EOF` or an error's name."""

    digest: str
    status: int
    received: int
    size: int
    right: bool
    ended: str

    @property
    def whole(self) -> bool:
        """Whether the whole object arrived intact."""
        return self.ended == EOF and self.status == 200 and self.right and self.received == self.size

    @property
    def cut(self) -> bool:
        """Whether the body ended early but cleanly, so that a client can resume from there."""
        return self.ended == EOF and self.status == 200 and self.right and 0 < self.received < self.size

    @property
    def refused(self) -> bool:
        """Whether the agent responded with an error status."""
        return self.ended == EOF and self.status >= 400


def read(port: int, repository: str, layout: Path, asked: str, digest: str) -> Ending:
    """Request one object on a new connection."""
    wait_until_asked(asked, digest)
    received, ended = bytearray(), EOF
    try:
        with socket.create_connection(("127.0.0.1", port), SILENCE_S) as connection:
            path = f"/v2/{repository.partition('/')[2]}/blobs/{digest}?ns={repository.partition('/')[0]}"
            connection.sendall(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n".encode())
            if asked:
                with Path(asked).with_name(WITNESSED).open("a") as witnessed:
                    witnessed.write(f"{digest}\n")
            while chunk := connection.recv(256 * 1024):
                received += chunk
    except OSError as error:
        ended = errno.errorcode.get(error.errno or 0, type(error).__name__)
    head, _, body = bytes(received).partition(b"\r\n\r\n")
    data = (layout / "blobs" / digest.replace(":", "/")).read_bytes()
    status = int(head.split()[1]) if head else 0
    return Ending(digest, status, len(body), len(data), data.startswith(body), ended)


def wait_until_asked(asked: str, digest: str) -> None:
    """Wait until the runtime has requested the object. Raises `TimeoutError` after `ASKED_S`."""
    until = time.monotonic() + ASKED_S
    while asked and digest not in Path(asked).read_text():
        if time.monotonic() > until:
            raise TimeoutError(f"the runtime has not asked for {digest}")
        time.sleep(POLL_S)


def main(port: str, repository: str, layout: str, asked: str, *digests: str) -> None:
    """Request all objects at once, and print how each response ended."""
    if asked:
        Path(asked).with_name(WITNESSED).touch()
    with ThreadPoolExecutor() as threads:
        for ending in threads.map(partial(read, int(port), repository, Path(layout), asked), digests):
            sys.stdout.write(f"{json.dumps(asdict(ending))}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
