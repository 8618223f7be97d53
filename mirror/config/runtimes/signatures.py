"""Where podman and its kin look for an image's signatures, when the image comes from the mirror.

What their registries.d says of a registry (`lookaside`, `use-sigstore-attachments`) they look up under the name of the
place that an image really comes from. So a port that stands for a registry needs the same entries, or an image that has
to be signed would not be accepted from it. They go into a file of our own beside the others.

Only what containers-registries.d(5) knows is read: a table of names below `docker`, each with plain values. When there
is anything else, podman is not led to the mirror.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Final

from mirror.config.runtimes.atomic_files import Action, Change, FileTextError, create, guarded, read, remove, replace
from mirror.core.plain_text import BYTE_ORDER_MARK

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    Entries = dict[str, list[str]]

DIRECTORY: Final = "registries.d"
NAME: Final = "zz-skvaller.yaml"
MADE: Final = (
    "# Made by `skvaller configure` and removed by `skvaller cleanup`: what stands elsewhere for these registries.\n"
)
LOOKASIDE: Final = re.compile(r"(?:lookaside|sigstore)(?:-staging)?\s*:")

_COMMENT = re.compile(r"(?:^|\s)#.*$")
_NAME = re.compile(r"""(?P<indent> +)(?P<quote>["']?)(?P<name>[^\s"']+)(?P=quote)\s*:""")
_VALUE = re.compile(r" +(?P<text>[a-z-]+\s*:\s*\S.*)")


def entries_in(registries_conf: Path) -> Entries:
    """What registries.d beside a registries.conf says, by registry or a longer name. Raises `FileTextError`."""
    found: Entries = {}
    for file in sorted((registries_conf.parent / DIRECTORY).glob("*.yaml")):
        if file.name != NAME:
            found |= _read(file, read(file) or "")
    return found


def write(registries_conf: Path, places: Mapping[str, str], entries: Entries) -> Change:
    """Repeat the entries of registries for their ports; `places` has each registry's. Without any the file goes."""
    text = ""
    for registry, place in sorted(places.items()):
        for name, values in sorted(entries.items()):
            if name == registry or name.startswith(f"{registry}/"):
                text += f"  {place}{name.removeprefix(registry)}:\n" + "".join(f"    {value}\n" for value in values)
    file = registries_conf.parent / DIRECTORY / NAME
    return guarded(file, partial(_write, file, f"{MADE}docker:\n{text}" if text else None))


def _write(file: Path, new: str | None) -> Change:
    old = read(file)
    if old is not None and not old.startswith(MADE):
        return Change(file, Action.UNCHANGED)
    if new == old:
        return Change(file, Action.UNCHANGED)
    if new is None:
        remove(file, 0)
        return Change(file, Action.REMOVED)
    (create if old is None else replace)(file, new)
    return Change(file, Action.CREATED if old is None else Action.CHANGED)


def _read(file: Path, text: str) -> Entries:
    found: Entries = {}
    values: list[str] | None = None
    below_docker, indent = False, ""
    for line in _lines(text):
        if line in {"docker:", "default-docker:"}:
            below_docker, indent = line == "docker:", ""
        elif line.startswith(" ") and not below_docker:
            continue  # default-docker, which holds for every place
        elif (name := _NAME.fullmatch(line)) and indent in {"", name["indent"]}:
            indent, values = name["indent"], found.setdefault(name["name"], [])
        elif values is not None and len(line) - len(line.lstrip()) > len(indent) and (value := _VALUE.fullmatch(line)):
            values.append(value["text"])
        else:
            raise FileTextError(f"{file} cannot be understood: {line.strip()!r}")
    return found


def _lines(text: str) -> Iterable[str]:
    lines = (_COMMENT.sub("", line).rstrip() for line in text.removeprefix(BYTE_ORDER_MARK).splitlines())
    return [line for line in lines if line and line != "---"]
