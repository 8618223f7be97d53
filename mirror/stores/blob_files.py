"""Functions for files that are named by digest, `blobs/sha256/<hex>`, as in containerd and in an OCI layout."""

import asyncio
import gc
import os
import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from mirror.core.background_tasks import shielded
from mirror.core.oci import Digest, InvalidReferenceError
from mirror.core.threads import begin_in_thread

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from concurrent.futures import Executor
    from pathlib import Path


_NAMES: Final = {"sha256": re.compile("[0-9a-f]{64}"), "sha512": re.compile("[0-9a-f]{128}")}


def digest_of(algorithm: str, name: str) -> Digest | None:
    """Return the digest of the file `blobs/<algorithm>/<name>`, or None if its name is not a digest."""
    try:
        return Digest.parse(f"{algorithm}:{name}")
    except InvalidReferenceError:
        return None


def names_in(directory: Path) -> set[str]:
    """Return the file names in `blobs/<algorithm>` that are valid hashes. Blocks.

    The set is empty if the directory does not exist. A node can have 100,000 blobs and little CPU, so this returns
    strings, which take a third of the time that `Digest` objects would.
    """
    try:
        return set(filter(_NAMES[directory.name].fullmatch, os.listdir(directory)))  # noqa: PTH208
    except FileNotFoundError, NotADirectoryError:
        return set()


@contextmanager
def without_collections() -> Iterator[None]:
    """Suspend Python's garbage collector while the block creates many long-lived objects.

    A collection of so many objects would block the event loop. Afterwards, all existing objects are frozen
    (`gc.freeze`), so that later collections skip them.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def latest_last(blobs: Path, digests: Iterable[Digest]) -> list[Digest]:
    """Sort digests by the modification time of their files, oldest first. Blocks for a few microseconds per file."""

    def modified_at(digest: Digest) -> int:
        try:
            return os.stat(f"{root}/{digest.algorithm}/{digest.hex}").st_mtime_ns  # noqa: PTH116 (Path is slower)
        except OSError:
            return 0  # it was deleted in the meantime

    root = str(blobs)
    return sorted(digests, key=modified_at)


@contextmanager
def closed_on_failure(descriptor: int) -> Iterator[None]:
    """Close a file descriptor if the block raises. Use this until the descriptor has been handed to its owner."""
    try:
        yield
    except BaseException:
        os.close(descriptor)
        raise


async def open_in_thread[T: tuple[int, Any] | None](open_file: Callable[[], T], threads: Executor | None) -> T:
    """Call `open_file` in a thread, and return its result: None, or a tuple that starts with a file descriptor.

    If the caller is cancelled before the thread finishes, the descriptor is closed. Clients disconnect often, and a
    disconnect must not leak a descriptor.
    """
    opening = begin_in_thread(threads, open_file)
    try:
        return await shielded(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close)
        raise


def _close[T: tuple[int, Any] | None](opening: asyncio.Future[T]) -> None:
    if not opening.cancelled() and opening.exception() is None and (opened := opening.result()) is not None:
        os.close(opened[0])
