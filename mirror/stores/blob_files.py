"""Files named by their digest, as both containerd and an OCI layout keep them: `blobs/sha256/<hex>`."""

from __future__ import annotations

import asyncio
import gc
import os
import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, TypeVar

from mirror.core.oci import Digest, InvalidReferenceError
from mirror.core.threads import begin_in_thread

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from concurrent.futures import Executor
    from pathlib import Path

T = TypeVar("T", bound="tuple[int, Any] | None")

_NAMES: Final = {"sha256": re.compile("[0-9a-f]{64}"), "sha512": re.compile("[0-9a-f]{128}")}


def digest_of(algorithm: str, name: str) -> Digest | None:
    """The digest that a file `blobs/<algorithm>/<name>` stands for, or None when its name is no digest."""
    try:
        return Digest.parse(f"{algorithm}:{name}")
    except InvalidReferenceError:
        return None


def names_in(directory: Path) -> set[str]:
    """The names of the files in a directory `blobs/<algorithm>` that are digests; none without a directory. Blocks.

    A node may have 100,000, and little CPU. Texts take it a third of what `Digest`s do.
    """
    try:
        return set(filter(_NAMES[directory.name].fullmatch, os.listdir(directory)))  # noqa: PTH208
    except (FileNotFoundError, NotADirectoryError):
        return set()


@contextmanager
def without_collections() -> Iterator[None]:
    """For making very many objects that stay: the garbage collector would look at all of them, and hold the loop."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def latest_last(blobs: Path, digests: Iterable[Digest]) -> list[Digest]:
    """Objects below `blobs` in the order in which they came. Blocks, for some microseconds for each."""

    def came_at(digest: Digest) -> int:
        try:
            return os.stat(f"{root}/{digest.algorithm}/{digest.hex}").st_mtime_ns  # noqa: PTH116 (a path takes longer)
        except OSError:
            return 0  # it went meanwhile

    root = str(blobs)
    return sorted(digests, key=came_at)


@contextmanager
def closed_on_failure(descriptor: int) -> Iterator[None]:
    """Close a descriptor if the block raises, because no caller owns it yet."""
    try:
        yield
    except BaseException:
        os.close(descriptor)
        raise


async def open_in_thread(open_file: Callable[[], T], threads: Executor | None = None) -> T:
    """What `open_file` returns, whose first part is a descriptor.

    If the caller is cancelled meanwhile, it is closed: clients hang up all the time, and none may cost a descriptor.
    """
    opening = begin_in_thread(threads, open_file)
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close)
        raise


def _close(opening: asyncio.Future[T]) -> None:
    if not opening.cancelled() and opening.exception() is None and (opened := opening.result()) is not None:
        os.close(opened[0])
