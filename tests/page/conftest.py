"""Provides the option that keeps screenshots, and a lab that does not disturb other tests' browsers."""

import fcntl
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.lab import Lab


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--screenshots`."""
    parser.addoption("--screenshots", metavar="DIRECTORY", help="keep pictures of the page, to be looked at")


@pytest.fixture
def screenshots(pytestconfig: pytest.Config) -> Path | None:
    """The directory for screenshots, or None if they are not kept."""
    directory = pytestconfig.getoption("screenshots")
    return Path(directory) if directory else None


@pytest.fixture(autouse=True)
def steady_network(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Run a test with a lab alone, because Chromium aborts its requests when a network interface appears or goes."""
    with (tmp_path_factory.getbasetemp().parent / "page-network.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX if "lab" in request.fixturenames else fcntl.LOCK_SH)
        yield


@pytest.fixture
async def lab(steady_network: None) -> AsyncIterator[Lab]:
    """An empty lab, which is torn down after the test."""
    async with Lab.open() as lab:
        yield lab
