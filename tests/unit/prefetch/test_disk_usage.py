"""Measuring how full the disk with the images is."""

import shutil
from pathlib import Path

import pytest

from mirror.prefetch.disk_usage import percent_used


def test_a_missing_directory_is_measured_on_the_disk_of_its_parent(tmp_path: Path) -> None:
    """containerd 1.7 and later create their content directory only at the first pull."""
    assert percent_used(tmp_path / "root" / "content") == pytest.approx(percent_used(tmp_path), abs=1)


def test_additional_bytes_are_included_in_the_percentage(tmp_path: Path) -> None:
    size = shutil.disk_usage(tmp_path).total
    assert percent_used(tmp_path, size // 10) == pytest.approx(percent_used(tmp_path) + 10, abs=1)
