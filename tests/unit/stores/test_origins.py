"""Recording the origins of an object in an extended attribute of limited size."""

import os
from pathlib import Path

import pytest

from mirror.core.oci import Repository
from mirror.stores.origins import ATTRIBUTE, ORIGINS_BYTES_MAX, read_origins, record_origins
from tests.support.attributes import require_attributes

ONE, TWO = Repository("docker.io", "library/nginx"), Repository("10.0.0.1:5000", "lib/app")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    require_attributes(tmp_path)
    file = tmp_path / "blob"
    file.write_bytes(b"x")
    return file


def test_recorded_origins_are_read_back(file: Path) -> None:
    assert read_origins(file) == frozenset()
    record_origins(file, [ONE, TWO])
    assert read_origins(file) == {ONE, TWO}
    record_origins(file, [TWO])
    assert read_origins(file) == {TWO}


def test_origins_beyond_the_size_limit_are_omitted(file: Path) -> None:
    many = {Repository("docker.io", f"library/{number:050}") for number in range(100)}
    record_origins(file, many)
    assert read_origins(file) < many
    assert 0 < len(os.getxattr(file, ATTRIBUTE)) <= ORIGINS_BYTES_MAX


def test_invalid_lines_in_the_attribute_are_skipped(file: Path) -> None:
    os.setxattr(file, ATTRIBUTE, b"\xff\xfe\nnonsense\ndocker.io/library/nginx\n")
    assert read_origins(file) == {ONE}


def test_a_missing_file_has_no_origins(tmp_path: Path) -> None:
    record_origins(tmp_path / "nowhere", [ONE])
    assert read_origins(tmp_path / "nowhere") == frozenset()
