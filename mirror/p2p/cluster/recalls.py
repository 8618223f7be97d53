"""Shares through gossip which images an operator has withdrawn with `skvaller invalidate`.

There are two marks, and both expire:

- An image is *recalled* if the command named its digest. Every node repeats this mark, so that it outlives the agent
  that set it. A pod can also name one platform's manifest, so the holders of a recalled index recall those too.
- An image is *untagged* for a short time after the command named one of its tags. Pods may still name it by digest.

`mirror.pull.recalled_images` says what the marks mean for a pull. `now` is Unix time in seconds.
"""

import asyncio
import re
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mirror.core.content.manifest import listed
from mirror.core.oci import MANIFEST_BYTES_MAX, Digest, Kind
from mirror.core.threads import in_thread_or_here
from mirror.core.ticks import to_tick
from mirror.p2p.cluster.keys import RECALL_GROUP, content_key, is_advertised

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping
    from pathlib import Path
    from typing import NoReturn

    from gossip import Node

RECALLED: Final = b"recalled"
UNTAGGED: Final = b"untagged"
LIFETIMES_S: Final = {RECALLED: 24 * 3600, UNTAGGED: 120}
"""How long each mark applies. A recall gives the operator a day to remove the image from the nodes."""
MARKS_MAX: Final = 1024
"""The maximum number of marks that a node advertises. Those that expire first are withdrawn first."""
INTERVAL_S: Final = 2.0
"""How often a node repeats new recalls and withdraws expired marks."""
_KEY: Final = re.compile(RECALL_GROUP + rb"(recalled|untagged) (sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}) (\d{1,12})")


def set_mark(node: Node, mark: bytes, image: Digest, now: float) -> None:
    """Mark the image with this root digest on all nodes."""
    node.add(_prefix(mark, image) + b"%d" % int(now))


def has_mark(node: Node, mark: bytes, image: Digest, now: float) -> bool:
    """Whether an image has a mark that has not expired."""
    prefix = _prefix(mark, image)
    return any(key.startswith(prefix) and _left_s(key, now) > 0 for key in node.keys_in_group(RECALL_GROUP))


def is_recalled(node: Node, image: Digest, now: float) -> bool:
    """Whether an operator has recalled an image by its digest."""
    return has_mark(node, RECALLED, image, now)


def update_marks(node: Node, now: float) -> set[Digest]:
    """Repeat the recalls of other nodes, withdraw this node's expired marks, and return the recalled images."""
    left_s = {key: _left_s(key, now) for key in node.keys_in_group(RECALL_GROUP)}
    recalled = set()
    for rank, key in enumerate(sorted(left_s, key=lambda key: -left_s[key])):
        if rank >= MARKS_MAX or left_s[key] <= 0:
            node.remove(key)
        elif key.startswith(RECALL_GROUP + RECALLED):
            if not node.holds(key):
                node.add(key)
            recalled.add(Digest.parse(key.split()[1].decode()))
    return recalled


async def follow_recalls(
    node: Node, release: Callable[[Collection[Digest]], None], file_of: Callable[[Digest], Path]
) -> NoReturn:
    """Keep the marks up to date.

    `release` gets each recalled image that this node holds, and again if it returns. `file_of` returns the path of an
    object in this node's store.
    """
    released: set[Digest] = set()
    entries: dict[Digest, list[Digest]] = {}
    while True:
        await asyncio.sleep(to_tick(INTERVAL_S))
        held = {image for image in update_marks(node, time.time()) if node.holds(content_key(image))}
        entries = {image: entries[image] for image in held if image in entries}
        for image in held.difference(entries):  # before `release`, which can delete the file
            with suppress(OSError):  # it is read again in the next round
                entries[image] = await in_thread_or_here(_read_entries, file_of(image))
        _recall_entries(node, entries)
        if held - released:
            release(held - released)
        released = held


def _read_entries(file: Path) -> list[Digest]:
    """Return the manifests that an image index lists. Blocks, and raises `OSError`."""
    with file.open("rb") as opened:
        return [each.digest for each in listed(opened.read(MANIFEST_BYTES_MAX)) if each.kind is Kind.MANIFEST]


def _recall_entries(node: Node, entries: Mapping[Digest, list[Digest]]) -> None:
    """Recall the `entries` of each index with the index's own date, so that all holders state the same mark.

    An entry that no node holds gets no mark, because only the registry can serve it, and marks are limited.
    """
    for key in node.keys_in_group(RECALL_GROUP):
        if (match := _KEY.fullmatch(key)) and match[1] == RECALLED and node.holds(key):
            for entry in entries.get(Digest.parse(match[2].decode()), ()):
                mark = _prefix(RECALLED, entry) + match[3]
                if not node.holds(mark) and is_held(node, entry):
                    node.add(mark)


def is_held(node: Node, image: Digest) -> bool:
    """Whether this node or another one holds an image's manifest."""
    key = content_key(image)
    return is_advertised(node, key)


def _prefix(mark: bytes, image: Digest) -> bytes:
    return RECALL_GROUP + mark + f" {image} ".encode()


def _left_s(key: bytes, now: float) -> float:
    """Return how long a mark still applies. A malformed one does not, and neither does one from the far future."""
    match = _KEY.fullmatch(key)
    return LIFETIMES_S[match[1]] - abs(now - int(match[3])) if match else 0
