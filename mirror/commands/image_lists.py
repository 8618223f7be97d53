"""Reads a list of image names from a command's arguments, in which `-` stands for standard input."""

from __future__ import annotations

import codecs
import re
import sys
from typing import TYPE_CHECKING, Final

from mirror.core.oci import InvalidReferenceError, image_name

if TYPE_CHECKING:
    from collections.abc import Sequence

INPUT_BYTES_MAX: Final = 64 * 1024 * 1024
"""The limit for standard input. `kubectl` repeats a name for each pod, so this is enough for half a million pods."""
MALFORMED_MAX: Final = 10
"""The maximum number of malformed names that are described."""


def read_names(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the full names without repetitions, and messages about the malformed ones.

    Kubernetes accepts any text as an image, and one broken workload must not hide the result for all others. Raises
    `InvalidReferenceError` if there is no valid name, because the command before the pipe has probably failed.
    """
    text = " ".join(_read_input() if each == "-" else each for each in arguments)
    names, malformed = [], []
    for word in dict.fromkeys(re.findall(r"[^\s,\ufeff]+", text)):
        try:
            names.append(image_name(word))
        except InvalidReferenceError as error:
            malformed.append(str(error))
    if (more := len(malformed) - MALFORMED_MAX) > 0:
        malformed[MALFORMED_MAX:] = [f"{more:,} more names are malformed"]
    if not names:
        hint = ": check the command before the pipe, and pass --stdin to `kubectl exec`" * ("-" in arguments)
        raise InvalidReferenceError("; ".join(malformed) or f"the list of images is empty{hint}")
    return list(dict.fromkeys(names)), malformed


def _read_input() -> str:
    data = sys.stdin.buffer.read(INPUT_BYTES_MAX + 1) if sys.stdin else b""
    if len(data) > INPUT_BYTES_MAX:
        raise InvalidReferenceError(f"standard input exceeds {INPUT_BYTES_MAX >> 20} MiB: pass only image names")
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # as Windows PowerShell saves files
    return data.decode("utf-16" if is_utf16 else "utf-8", errors="replace")
