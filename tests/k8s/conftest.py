"""The lab of the integration tests with its logs, and the order of the tests on a real Kubernetes."""

import pytest

from tests.integration.conftest import lab, pytest_runtest_makereport
from tests.k8s.cluster.durations import FILE, read_durations

__all__ = ["lab", "pytest_runtest_makereport"]

NEW_TEST_S = 350
"""A test without a known duration may be long, so it starts early."""


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Start the longest tests first, each in its own worker."""
    if any(item.path.parent != FILE.parent for item in items):
        return
    seconds = read_durations()
    items.sort(key=lambda item: -seconds.get(item.name, NEW_TEST_S))
    workers = getattr(config, "workerinput", {}).get("workercount", 0)
    if len(items) >= 2 * workers:  # xdist then begins by sending two successive tests to each worker
        for worker in range(workers):
            items.insert(2 * worker + 1, items.pop())
