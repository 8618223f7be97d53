"""Splits a list of images into its entries, as people, spreadsheets and `kubectl` write it.

White space, commas and semicolons separate entries, and quotation marks around an entry are dropped. An entry that
starts with `#` begins a comment, which ends with its line. `#{` does not: it is the placeholder of several deployment
tools, and `kubectl` prints such a broken name on one line with all the others.

A bare number is skipped, because it is a count from `uniq -c`. An image with such a name needs its tag or registry.
"""

import re
from itertools import chain
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

WORD_CHARACTERS_MAX: Final = 2048
"""Longer entries are cut to this length, at which they are still too long to be image names."""

_QUOTES: Final = "\"'\u2018\u2019\u201c\u201d"
_COUNT_OR_EMPTY: Final = re.compile(r"[0-9]{0,7}")
_COMMENT_OR_WORD: Final = re.compile(rf"[{_QUOTES}]?#(?!\{{)[^\r\n]*|(?P<word>[^\s,;\ufeff]+)")


def image_words(chunks: Iterable[str]) -> Iterator[str]:
    """Yield the entries of a text, without validating them. The chunks may end anywhere, and only one is in memory."""
    unfinished = ""
    for chunk in chain(chunks, ["\n"]):
        text = unfinished + chunk
        unfinished = ""
        for match in _COMMENT_OR_WORD.finditer(text):
            if match.end() == len(text):
                unfinished = match[0][:WORD_CHARACTERS_MAX]
            elif not _COUNT_OR_EMPTY.fullmatch(word := (match["word"] or "")[:WORD_CHARACTERS_MAX].strip(_QUOTES)):
                yield word
