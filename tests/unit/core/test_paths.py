"""A path that cannot be reached is an error, and only one that leads nowhere is missing."""

import errno
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from mirror.core.paths import exists, is_dir, is_file
from tests.support.source_files import modules


@pytest.mark.parametrize("name", [".", "file", "missing", "file/below", "loop", "nul\0", "/dev/null"])
def test_a_path_that_can_be_reached_gets_the_answers_of_pathlib(tmp_path, name):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    path = tmp_path / name
    assert (exists(path), is_dir(path), is_file(path)) == (path.exists(), path.is_dir(), path.is_file())


@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO])
@pytest.mark.parametrize("ask", [exists, is_dir, is_file])
def test_a_path_that_cannot_be_reached_is_not_missing(ask, number):
    with pytest.raises(OSError, match="no way"):
        ask(Mock(Path, stat=Mock(side_effect=OSError(number, "no way"))))


def test_the_agent_does_not_ask_pathlib():
    assert [path for path in modules("mirror") if re.search(r"\.(exists|is_dir|is_file)\(\)", path.read_text())] == []
