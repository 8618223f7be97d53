"""Checks that a directory supports extended attributes, which some file systems do not."""

import os
from pathlib import Path

from tests.lab.requirements import skip_or_fail


def require_attributes(directory: Path) -> None:
    """Skip the test without extended attributes. Fail it on CI, which must prove that the origins of objects
    persist.
    """
    try:
        os.setxattr(directory, "user.skvaller.test", b"x")
    except OSError:
        skip_or_fail(f"the file system of {directory} keeps no extended attributes")
