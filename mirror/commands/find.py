"""`skvaller find`: which nodes have an image or a digest."""

from typing import TYPE_CHECKING, Any

from mirror.commands import Commands
from mirror.commands.asking import add_view_command
from mirror.commands.image_names import suggestion_text
from mirror.commands.tables import count_text, printable, table_lines

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    find = add_view_command(
        commands,
        "find",
        "list the nodes that have an image or a digest",
        "List the nodes that can serve an image or a digest, according to this machine's agent. Part of a name lists "
        "all images that contain it.",
        find_lines,
    )
    find.add_argument(
        "what",
        metavar="DIGEST|IMAGE",
        help="such as nginx:1.27, a part of a name, or a digest (its first digits are enough)",
    )


def find_lines(found: dict[str, Any]) -> Iterator[str]:
    """Format the result of `mirror.admin.api.search.Search.answer`."""
    if found["images"]:
        rows = [[printable(each["name"]), each["digest"], str(each["holders"])] for each in found["images"]]
        yield from table_lines(["image", "manifest", "nodes "], rows)
    elif not found["holders"]:
        yield f"no node is known to have {printable(found['what'])}{suggestion_text(found.get('meant', ()))}"
    if found["holders"]:
        yield ""
        yield f"{found['digest']} is on {count_text(len(found['holders']), 'node')}"
        rows = [
            [printable(each["name"]), printable(each["zone"]) or "-", "suspect" if each["suspect"] else "alive"]
            for each in found["holders"]
        ]
        yield from table_lines(["name", "zone", "state"], rows)
    if copies := found.get("pushed_copies"):
        yield ""
        yield f"These nodes keep the pushed copies: {printable(', '.join(copies))}"
    if lacking := found.get("without_layers"):
        yield ""
        yield f"These nodes have the image but not its layers, so they cannot serve it: {printable(', '.join(lacking))}"
