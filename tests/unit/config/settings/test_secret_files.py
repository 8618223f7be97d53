"""Detecting secret files that other users can read or change."""

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from mirror.config.settings.secret_files import exposed_files
from mirror.config.settings.settings import load


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory that other users can traverse, unlike pytest's own."""
    with TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.mark.parametrize(
    "setting",
    ["secret_file", "page_token_file", "prefetch_auth_file", "job_auth_file", "cache_auth_file", "registry_auth_file"],
)
def test_a_secret_is_exposed_when_others_can_read_or_change_it(directory: Path, setting: str) -> None:
    file = directory / "secret"
    file.write_text("x" * 40)
    settings = load({setting: str(file)}, {}, None)
    for mode, exposed in ((0o644, True), (0o602, True), (0o600, False), (0o440, False)):
        file.chmod(mode)
        assert exposed_files(settings) == [file] * exposed
    file.chmod(0o644)
    directory.chmod(0o700)
    assert not exposed_files(settings), "nobody else gets to it"
    file.unlink()
    assert not exposed_files(settings)
