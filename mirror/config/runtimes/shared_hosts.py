"""Lets several nodes share their hosts.toml files, as kind's nodes do when they all mount one directory of the host.

Each node has its own key, so the block lists a certificate for each. The line above a certificate names its *node*: the
kernel's boot ID and the network namespace, which together identify the loopback interface on which the agent listens.

A node replaces its own certificate, and keeps those of other nodes on the same running kernel. Those nodes can write
the file, so trusting their keys gives them nothing new. It drops every other certificate, such as one that came with a
copy of the file or with a machine image.
"""

import fcntl
import os
import re
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

NODES_MAX: Final = 64
"""The maximum number of certificates in a block. The oldest goes first, because its node may have been deleted."""
LOCK_WAIT_S_MAX: Final = 5.0
"""How long to wait for another node's edit. Any user can lock a directory, so the edit then goes ahead anyway."""
_LOCK_POLL_S: Final = 0.02
_ENTRY: Final = re.compile(r"^node (\S+)\n(-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----\n)", re.MULTILINE)


def this_node() -> str:
    """Return the name of this node, or "" if /proc does not show it. Such a node shares no file."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{Path('/proc/self/ns/net').stat().st_ino}"
    except OSError:
        return ""


def with_own(listed: str, certificate: str) -> str:
    """Return a block's list of certificates, with `certificate` as this node's."""
    node = this_node()
    if not (node and certificate):
        return certificate
    entries = {name: each for name, each in _entries(listed, node).items() if name == node or each != certificate}
    entries[node] = certificate
    return _text(list(entries.items())[-NODES_MAX:])


def left_for_others(listed: str) -> str:
    """Return a block's list without this node's certificate, or "" if the block can go.

    It can also go if it lacks this node, so that a deleted node's certificate does not outlast a second cleanup.
    """
    node = this_node()
    entries = _entries(listed, node)
    return _text(entries.items()) if entries.pop(node, None) else ""


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Keep other nodes from editing the files below a directory, if it exists and can be locked. Blocks."""
    with ExitStack() as stack:
        with suppress(OSError):
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            stack.callback(os.close, descriptor)
            _lock(descriptor)
        yield


def _lock(descriptor: int) -> None:
    deadline = time.monotonic() + LOCK_WAIT_S_MAX
    while time.monotonic() < deadline:
        with suppress(BlockingIOError):
            return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        time.sleep(_LOCK_POLL_S)
    return None


def _entries(listed: str, node: str) -> dict[str, str]:
    """Return the certificate of each node that runs on the same kernel as `node`."""
    boot = node.partition("/")[0]
    return {name: certificate for name, certificate in _ENTRY.findall(listed) if name.startswith(f"{boot}/")}


def _text(entries: Iterable[tuple[str, str]]) -> str:
    return "".join(f"node {name}\n{certificate}" for name, certificate in entries)
