"""Provides the `lab` fixture, orders the test files, and reports the lab's logs."""

from typing import TYPE_CHECKING

import pytest

from tests.lab import Lab
from tests.lab.requirements import require_containerd

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Generator

RUN_FIRST = ("test_same_image.py", "test_faults.py", "test_parts.py", "test_large_layers.py")
"""The longest files. One that started late would keep the run going while the other workers are idle."""
RUN_LAST = ("test_containerd_pins.py", "test_containerd_store.py", "test_lab.py", "test_node.py")
"""Files with many short tests. They keep one worker busy while the other finishes its last long file."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start with long files and end with short tests. xdist's own order ends with files of few, slow tests."""
    items.sort(key=lambda item: (item.path.name not in RUN_FIRST, item.path.name in RUN_LAST))


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose the containerd also for the tests that run it without a lab."""
    if item.get_closest_marker("both_containerds"):
        require_containerd()


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    """An empty lab, which is torn down after the test."""
    async with Lab.open() as lab:
        yield lab


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the output of the lab's processes to the report of a failed test."""
    report = yield
    lab = item.funcargs.get("lab") if isinstance(item, pytest.Function) else None
    if report.failed and isinstance(lab, Lab):
        report.sections += [(f"log of {name}", text) for name, text in lab.logs().items() if text]
    return report
