"""Released constants of caches and shortcuts that the agent no longer has."""

from typing import Final

ADDRESSES_MAX: Final = 64
AHEAD_BYTES: Final = 8 * 1024 * 1024
COPIED_BYTES_MAX: Final = 32 * 1024
GATHER_BYTES: Final = 1024 * 1024
JOINED_BYTES_MAX: Final = 64 * 1024
NAMES_MAX: Final = 1024
OBJECTS_MAX: Final = 128
JUST_NOW_MS: Final = 500
PARSED_BYTES_MAX: Final = 64 * 1024
