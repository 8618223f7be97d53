"""Compares the space that the spare copies need with what the lasting nodes allow and hold.

    GET /-/copy-space   on the peer port: the bytes that this node's pins may take, and whether it is short on XFS

That figure changes with every write to the disk, so it is requested and not gossiped.
"""

import asyncio
from typing import TYPE_CHECKING, Any, NamedTuple

from mirror.admin.coverage.assessment import SIZE_BYTES_MAX
from mirror.admin.coverage.risks import Risk
from mirror.admin.coverage.totals import SENTENCE_NAMES_MAX, name_list, some_names
from mirror.core.observability.text import size_text
from mirror.prefetch.cover.extra_copies import LASTING_NODES_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping

    from mirror.admin.coverage.assessment import Assessment

    AskSpace = Callable[[str], Awaitable["Allowance"]]
    """Returns what the node with this name allows."""


class Allowance(NamedTuple):
    """`bytes` is None if the node does not say. `is_short_on_xfs` means that its disk has XFS and refuses a copy."""

    bytes: int | None
    is_short_on_xfs: bool = False


def needed_space(
    platform: str, images: Collection[Assessment], lasting: Collection[str], pushed: Collection[Mapping[str, Any]]
) -> dict[str, Any]:
    """Add up one copy of each image. A layer that several images share counts once.

    `missing_copies` has the number of images that each lasting node lacks. An image that no node can serve is left out,
    because waiting for it would save nothing. In a large pool, no node is meant to hold all. The `pushed` images
    count even if no workload needs them, because they cannot be downloaded again. But a node does not lack such an
    image once it has declined it. `pushed_left_out` counts those.
    """
    held = [each.holders for each in images if each.covered or each.risk is Risk.UNCHECKED]
    left_out: list[set[str]] = [
        set() if each["needed"] else each["declined"].keys() - each["holders"] for each in pushed
    ]
    held += [frozenset(each["holders"] | declining) for each, declining in zip(pushed, left_out, strict=True)]
    nodes = sorted(lasting) if held and len(lasting) <= LASTING_NODES_MAX else []
    blobs = dict[bytes, int]()
    unsized = 0
    for image in images:
        blobs.update(image.blobs)
        if image.size is None:
            unsized += 1
    return {
        "platform": platform,
        "needed_bytes": min(sum(blobs.values()), SIZE_BYTES_MAX),
        "unsized_images": unsized,
        "pushed_bytes": min(sum({each["digest"]: each["size"] for each in pushed}.values()), SIZE_BYTES_MAX),
        "pushed_left_out": sum(not each.isdisjoint(lasting) for each in left_out),
        "lasting_nodes": name_list(lasting, SENTENCE_NAMES_MAX),
        "missing_copies": {name: sum(name not in each for each in held) for name in nodes},
    }


async def with_allowed_space(needed: Mapping[str, Any], ask: AskSpace) -> dict[str, Any]:
    """Add what the lasting nodes allow to a result of `needed_space`, and a `summary` of both."""
    names = needed["lasting_nodes"]["names"]
    answers = dict(zip(names, await asyncio.gather(*map(ask, names)), strict=True))
    allowed = {name: each.bytes for name, each in answers.items()}
    amount = size_text(needed["needed_bytes"])
    if needed["unsized_images"]:
        amount = f"at least {amount}"
    summary = f"One copy of all images for {needed['platform']} needs {amount}."
    if not needed["needed_bytes"]:
        summary = f"The size of the images for {needed['platform']} is not known yet."
    if known := [f"{size_text(size)} on {name}" for name, size in allowed.items() if size is not None]:
        others = needed["lasting_nodes"]["count"] - len(known)
        if others:
            known.append(f"an unknown amount on {others:,} more")
        summary += f" The permanent nodes allow {', '.join(known)}."
    # These nodes refuse a copy although they allow enough for the images whose size is known.
    if short := [name for name, (size, on_xfs) in answers.items() if on_xfs and (size or 0) >= needed["needed_bytes"]]:
        summary += (
            f" A copy on {some_names(short)} needs more than its size, because on XFS a layer can take three times as "
            "much while it is written."
        )
    if needed["pushed_bytes"]:
        pushed = f"Pushed images need up to {size_text(needed['pushed_bytes'])} in push_dir."
        summary = f"{summary} {pushed}" if needed["needed_bytes"] or needed["unsized_images"] else pushed
    if count := needed["pushed_left_out"]:
        summary += (
            f" Pushed images that no workload needs and that do not fit on every permanent node: {count:,}. To keep "
            "them, run `skvaller drain` on each node before you delete it."
        )
    return {**needed, "allowed_bytes": allowed, "summary": summary}
