"""Reuses the integration tests' `lab` fixture, and their hook that reports its logs."""

from tests.integration.conftest import lab, pytest_runtest_makereport

__all__ = ["lab", "pytest_runtest_makereport"]
