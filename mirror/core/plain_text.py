"""Strips comments, blank lines and a byte order mark from simple text files, such as lists of seeds."""

import re
from typing import Final

BYTE_ORDER_MARK: Final = "\ufeff"
"""Some editors put this at the start of a file."""

_COMMENT: Final = re.compile(r"(?:^|(?<=\s))#.*")


def plain_text(text: str) -> str:
    """Return the non-empty lines, stripped. A comment starts with `#` at the start of a line or after white space."""
    lines = (_COMMENT.sub("", line).strip() for line in text.removeprefix(BYTE_ORDER_MARK).splitlines())
    return "\n".join(line for line in lines if line)
