"""Skips tests that need to know whether a file is in the page cache, where that cannot be asked."""

import os
import tempfile

import pytest


def _can_ask() -> bool:
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(b"x")
        try:
            return os.preadv(file.fileno(), [bytearray(1)], 0, os.RWF_NOWAIT) == 1
        except AttributeError, OSError:
            return False


needs_nowait = pytest.mark.skipif(not _can_ask(), reason="this build of Python or this filesystem lacks RWF_NOWAIT")
