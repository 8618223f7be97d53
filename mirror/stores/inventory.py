"""Determines for which platforms a store has an image, and whether other nodes could pull all of it from here.

Having the manifest answers neither question. An imported archive may list platforms that it does not contain. Layers
can be missing too: containerd does not fetch a layer that it has already unpacked, and with `discard_unpacked_layers`
it deletes the layers that it did fetch.
"""

import os
import re
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import orjson

from mirror.core.content.image_objects import Step, walk_all_images
from mirror.core.content.manifest import Described, descriptors
from mirror.core.content.platforms import best_first, platform_of
from mirror.core.oci import MANIFEST_BYTES_MAX, check_json_size
from mirror.stores.whole_files import SHORTAGES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from mirror.core.oci import Digest

ENTRIES_MAX: Final = 64
"""The maximum number of entries that are read from an image index."""
PLATFORMS_MAX: Final = 12
"""The maximum number of platforms that are listed for an image. With more than that, none is listed."""
_PLATFORM: Final = re.compile(r"[a-z0-9_./-]{1,20}")


class Inventory(NamedTuple):
    """What a store has of an image.

    - `platforms` has names such as `linux/amd64`. It is empty if the image runs anywhere, runs on too many platforms to
      list, or cannot be read.
    - `complete` says whether the store has the image's config and every layer without external `urls`. It is false if
      the manifest cannot be read.
    - `parts` are the objects that the image refers to, without those of its attestations.
    - `decisive` are the parts of which one must be added or removed before the inventory can change. Of the layers of
      an incomplete image, that is only the largest missing one.
    """

    platforms: tuple[str, ...]
    complete: bool
    parts: frozenset[Digest]
    decisive: frozenset[Digest] = frozenset()


def take_inventory(root: Digest, file_of: Callable[[Digest], Path]) -> Inventory:
    """Read the manifests of the image `root`, and check which of its objects exist. Blocks.

    `file_of` returns the path of an object. An image index lists an image for each platform, so two more rules apply:

    - The index is complete if its image for this machine's platform is. If the store has no manifest for this platform,
      a complete image for any platform is enough.
    - Its platforms are those with a complete image. If there is none, they are those whose manifests are in the store.
      If there is none of those either, they are all that the index lists.

    Raises `OSError` only if the process temporarily lacks resources, such as file descriptors or memory.
    """
    decisive: set[Digest] = set()

    def has_all(objects: list[Described]) -> bool:
        for each in sorted(objects, key=lambda each: each.size or 0, reverse=True):
            if not (each.descriptor.get("urls") or os.access(file_of(each.digest), os.F_OK)):
                decisive.add(each.digest)
                return False
        decisive.update(each.digest for each in objects)
        return True

    entries, steps = _walk(root, file_of)
    if root not in steps:
        return Inventory((), complete=False, parts=frozenset())
    # `root` is a single manifest. The code after this block handles an image index.
    if not entries or entries[0].digest == root:
        objects = steps[root].objects
        platform = ""
        with suppress(ValueError):
            if objects and objects[0].role == "config":
                platform = platform_of(orjson.loads(check_json_size(_read(file_of(objects[0].digest)))))
        is_complete = has_all(objects)
        decisive.update(each.digest for each in objects[:1])  # the config names the platform
        return Inventory(
            _names([platform]), is_complete, frozenset(each.digest for each in objects), frozenset(decisive)
        )

    attestations = [each for each in entries if _platform(each) == "unknown/unknown"]
    entries = [each for each in entries if each not in attestations] or entries
    # `images` has the config and layers of each entry whose manifest is in the store.
    images = {each.digest: steps[each.digest].objects for each in entries if each.digest in steps}
    present = [each for each in entries if each.digest in images]
    complete = [each for each in present if has_all(images[each.digest])]
    return Inventory(
        _names(map(_platform, complete or present or entries)),
        # This machine's platform decides, or any platform if the store has no manifest for it.
        any(has_all(images[each.digest]) for each in best_first(present)[:1] or present),
        frozenset(each.digest for some in (entries, *images.values()) for each in some),
        frozenset(decisive.union(each.digest for each in entries)),
    )


def objects_of(root: Digest, file_of: Callable[[Digest], Path]) -> list[Digest]:
    """Return `root` and all objects that it refers to, with attestations. Blocks, and raises as `take_inventory` does.

    The objects need not exist, and the list may repeat some.
    """
    entries, steps = _walk(root, file_of)
    parts = (part for each in entries if each.digest in steps for part in steps[each.digest].objects)
    return [root, *(each.digest for each in (*entries, *parts))]


def _walk(root: Digest, file_of: Callable[[Digest], Path]) -> tuple[list[Described], dict[Digest, Step]]:
    """Return the images below `root`, and the manifests that could be read, each with the objects that it lists."""
    steps: dict[Digest, Step] = {}

    def step(digest: Digest) -> Step | None:
        if len(steps) <= ENTRIES_MAX:
            with suppress(ValueError):
                steps[digest] = Step(digest, b"", descriptors(_read(file_of(digest))))
        return steps.get(digest)

    return [entry for entry, _ in islice(walk_all_images(step, root), ENTRIES_MAX)], steps


def _read(path: Path) -> bytes:
    try:
        with path.open("rb", buffering=0) as file:  # a buffer of the maximum size would cost more than the read
            return file.read(min(os.fstat(file.fileno()).st_size, MANIFEST_BYTES_MAX))
    except OSError as error:
        if error.errno in SHORTAGES:
            raise
        return b""


def _platform(entry: Described) -> str:
    return platform_of(entry.descriptor.get("platform"))


def _names(platforms: Iterable[str]) -> tuple[str, ...]:
    """Return the platform names to publish: none if the image runs anywhere, or on too many platforms to list."""
    names = {name if not name or _PLATFORM.fullmatch(name) else "unknown/unknown" for name in platforms}
    return () if "" in names or len(names) > PLATFORMS_MAX else tuple(sorted(names))
