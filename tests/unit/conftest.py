"""Unit tests do not depend on how full this machine's disk is, and can skip the wait for an outage."""

import os

import pytest

from mirror.pull.outages import attempts

EMPTY_DISK = os.statvfs_result((1, 1, 10**12, 10**12, 10**12, 10**7, 10**7, 10**7, 0, 255))


@pytest.fixture(autouse=True)
def _empty_disk():
    """A test of the disk guard replaces `statvfs` again. An agent in a subprocess needs --disk-free-min=0."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "statvfs", lambda _: EMPTY_DISK)
        yield


@pytest.fixture
def _errors_last_at_once(monkeypatch):
    """For tests in real time that need an outage, but are not about how the agent finds one."""
    monkeypatch.setattr(attempts, "ERRORS_SHARE", 0.005)
