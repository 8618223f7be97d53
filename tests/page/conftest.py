"""The option that keeps screenshots of the page tests."""

from __future__ import annotations

from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--screenshots`."""
    parser.addoption("--screenshots", metavar="DIRECTORY", help="keep pictures of the page, to be looked at")


@pytest.fixture
def screenshots(pytestconfig: pytest.Config) -> Path | None:
    """The directory for screenshots, or None if they are not kept."""
    directory = pytestconfig.getoption("screenshots")
    return Path(directory) if directory else None
