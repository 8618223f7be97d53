"""Words what is wrong with the pushed images, for both `skvaller images` and the live page."""

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

REASONS_MAX: Final = 3
"""The maximum number of nodes per image whose reason for declining a copy is named."""


def pushed_problems(view: Mapping[str, Any]) -> Iterator[str]:
    """Describe the problems in the local API's list of pushed images."""
    for image in view["images"]:
        if image.get("lost"):
            yield (
                f"{image['name']} is lost: no running node has a copy. "
                "Start a node that has it, load it again, or remove it."
            )
        if len(image["holders"]) < image["copies_wanted"]:
            for node, reason in list(image["declined"].items())[:REASONS_MAX]:
                yield f"{node} cannot take a copy of {image['name']}: {reason}"
    if view["images"] and view.get("keepers") == 1 and view["images"][0]["copies_wanted"] > 1:
        yield "Only one node keeps pushed images. Check push_nodes and push_bytes_max, and undo unneeded drains."
