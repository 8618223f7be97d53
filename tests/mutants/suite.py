"""Collects the quick tests once, and runs any of them in a forked child, with or without a change."""

import os
import signal
import sys
import time
from contextlib import suppress
from multiprocessing import Pipe
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest
from hypothesis import Phase, given, settings, strategies

from tests.mutants import ROOT
from tests.mutants.changes import SWITCH
from tests.mutants.isolation import confine

FOLDERS = ("tests/unit", "tests/property", "tests/conformance")
START_TIMEOUT_S = 120
SUSPECT_S = 1
"""A test that fails sooner has not met a timeout of its own."""
WAITING_S = 4
"""How much longer than its time limit a test may take if it does not compute, because it may wait for a process."""
POLL_S = 0.2
OPTIONS = ("-qq", "--assert=plain", "--capture=sys", "--tb=no", "--timeout=0", "-p", "no:cacheprovider")


def quick_files():
    return sorted(str(file.relative_to(ROOT)) for each in FOLDERS for file in (ROOT / each).rglob("test_*.py"))


class Outcome(NamedTuple):
    test: str
    has_failed: bool
    duration_s: float = 0
    reached: frozenset = frozenset()
    is_suspect: bool = False
    """Whether a failure may be a timeout that a busy machine has caused."""


class Suite:
    """A pytest plugin that calls `work` in place of pytest's loop over the tests."""

    def __init__(self, work):
        self.items = {}
        self._work = work
        self._has_failed = False
        self._is_done = False

    def start(self, files):
        """Collect the tests of the files, and do the work."""
        pytest.main([*OPTIONS, "-W", "ignore::pytest.PytestAssertRewriteWarning", "-m", "not release", *files], [self])
        if not self._is_done:
            raise SystemExit("The run did not finish.")

    def run(self, limits_s, key=None):
        """Run tests until one fails or exceeds its time limit, and return their outcomes. `key` names the change."""
        reader, writer = Pipe(duplex=False)
        with reader, TemporaryDirectory(prefix="m", ignore_cleanup_errors=True) as directory:
            if (child := os.fork()) == 0:
                try:
                    confine(directory)
                    self._run_here(list(limits_s), key, writer)
                finally:
                    os._exit(0)
            writer.close()
            try:
                return _outcomes(child, reader, limits_s)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(child, signal.SIGKILL)
                os.waitpid(child, 0)

    def _run_here(self, tests, key, writer):
        SWITCH.active = key
        items = [self.items[test] for test in tests]
        writer.send("ready")
        for item, following in zip(items, [*items[1:], None], strict=True):
            SWITCH.reached = set()
            began = time.monotonic()
            own_time_began = _own_time_s("self")
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
            duration_s = _own_time_s("self") - own_time_began
            is_suspect = time.monotonic() - began > SUSPECT_S
            writer.send(Outcome(item.nodeid, self._has_failed, duration_s, frozenset(SWITCH.reached), is_suspect))
            if self._has_failed:
                return

    def pytest_sessionstart(self):
        """One failure is enough, and shrinking it would take long."""
        settings.register_profile("mutants", settings.default, phases=[Phase.explicit, Phase.generate])
        settings.load_profile("mutants")

    def pytest_collectreport(self, report):
        if report.failed:
            pytest.exit(f"{report.nodeid} cannot be collected:\n{report.longreprtext}")

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self._has_failed = True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        self.items = {item.nodeid: item for item in session.items}
        # Hypothesis reads all modules before its first example. Otherwise each child would do that again.
        given(strategies.integers())(lambda _: None)()
        if nodes := sys.modules.get("tests.support.nodes"):
            nodes._identity()  # likewise, each child would start a process to make this key
        self._work()
        self._is_done = True
        return True


def _outcomes(child, reader, limits_s):
    # A child that cannot start must not pass for a test that fails.
    if not reader.poll(START_TIMEOUT_S):
        raise TimeoutError("a child did not start")
    reader.recv()
    outcomes = []
    for test, limit_s in limits_s.items():
        outcomes.append(_outcome(child, reader, test, limit_s))
        if outcomes[-1].has_failed:
            break
    return outcomes


def _outcome(child, reader, test, limit_s):
    deadline = _own_time_s(child) + limit_s + WAITING_S
    computed_before_s, _ = _scheduled_s(child)
    with suppress(EOFError):
        while _own_time_s(child) < deadline:
            if reader.poll(POLL_S):
                return reader.recv()
            computed_s, _ = _scheduled_s(child)
            if computed_s - computed_before_s > limit_s:
                return Outcome(test, has_failed=True)
    return Outcome(test, has_failed=True, is_suspect=True)


def _own_time_s(process):
    """Return a clock that stands still while the process waits for a core, so that a busy machine causes no hang."""
    _, waited_s = _scheduled_s(process)
    return time.monotonic() - waited_s


def _scheduled_s(process):
    """Return for how long a process's main thread has computed, and for how long it has waited for a core."""
    try:
        computed_ns, waited_ns, _ = Path(f"/proc/{process}/schedstat").read_text().split()
    except FileNotFoundError:  # a kernel without these statistics
        return 0, 0
    return int(computed_ns) / 1e9, int(waited_ns) / 1e9
