"""A text without what editors and people add to it, for files and pages that have no format of their own."""

from __future__ import annotations

import re
from typing import Final

BYTE_ORDER_MARK: Final = "\ufeff"
"""What some editors put in front of a text. It says nothing."""

_COMMENT: Final = re.compile(r"(?:^|(?<=\s))#.*")


def plain_text(text: str) -> str:
    """The lines that say something, without white space around them. A comment begins with a `#` after white space."""
    lines = (_COMMENT.sub("", line).strip() for line in text.removeprefix(BYTE_ORDER_MARK).splitlines())
    return "\n".join(line for line in lines if line)
