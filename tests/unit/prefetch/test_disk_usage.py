"""How full the disk of the images is."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from mirror.prefetch.disk_usage import percent_used


def test_a_directory_that_is_yet_to_be_made_counts_as_where_it_will_be(tmp_path: Path) -> None:
    """containerd 1.7 and later make theirs when they pull their first image."""
    assert percent_used(tmp_path / "root" / "content") == pytest.approx(percent_used(tmp_path), abs=1)


def test_what_is_to_come_counts_too(tmp_path: Path) -> None:
    size = shutil.disk_usage(tmp_path).total
    assert percent_used(tmp_path, size // 10) == pytest.approx(percent_used(tmp_path) + 10, abs=1)
