"""Parses a setting that is on for all repositories, off, or on for a list of repository patterns."""

from contextlib import suppress
from typing import Final

from mirror.core.oci import InvalidReferenceError, is_registry, parse_image_name
from mirror.core.options import IMAGES_MAX, read_flag, words

ALL: Final = "*"
_ALLOWED: Final = "true, false, or repositories without a tag, such as nginx, quay.io/team/app or quay.io/team/*"


def read_repositories(text: str) -> tuple[str, ...]:
    """Parse the setting into patterns for full repository names, in which `*` matches any text. Raises ValueError.

    `true` gives the single pattern `ALL`, and `false` gives no patterns.
    """
    with suppress(ValueError):
        return (ALL,) if read_flag(text.strip()) else ()
    patterns = tuple(dict.fromkeys(map(_full_pattern, words(text))))
    if len(patterns) > IMAGES_MAX:
        raise ValueError(f"at most {IMAGES_MAX} repositories")
    return patterns


def _full_pattern(pattern: str) -> str:
    """Expand a pattern as an image name would be expanded: `nginx` becomes `docker.io/library/nginx`."""
    if "@" in pattern or ":" in pattern.rpartition("/")[2]:
        raise ValueError(f"{_ALLOWED} (not {pattern[:100]!r})")
    if "/" not in pattern and is_registry(pattern):
        pattern += "/*"
    # An image name cannot contain `*`, so validate and expand an example that the pattern matches.
    example = pattern.replace("*", "0")
    try:
        full = str(parse_image_name(example)[0])
    except InvalidReferenceError:
        raise ValueError(f"{_ALLOWED} (not {pattern[:100]!r})") from None
    if "*" not in pattern:
        return full
    # A pattern that names its registry, or matches any, needs no prefix.
    if pattern.startswith("*") or is_registry(pattern.partition("/")[0]):
        return pattern.lower()
    # Give the pattern the prefix that the example got: `team/*` becomes `docker.io/team/*`.
    return full.removesuffix(example) + pattern
