"""`skvaller demo` as a user runs it: real agents, real sockets, and nothing left behind."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import urllib.request
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

TIMEOUT_S: Final = 300.0


@contextmanager
def demo(directory: Path, *flags: str) -> Iterator[subprocess.Popen[str]]:
    """Run a demo with its files below `directory`. Asserts afterwards that it left no files or processes."""
    process = subprocess.Popen(
        [sys.executable, "-m", "mirror", "demo", *flags],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, "TMPDIR": str(directory)},
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()
    assert list(directory.iterdir()) == []
    assert processes_that_name(directory) == []


def processes_that_name(directory: Path) -> list[str]:
    """Return the command lines of running processes that mention this directory, as the demo's agents do."""
    found = []
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = entry.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:  # it ended meanwhile
            continue
        if str(directory) in command:
            found.append(command)
    return found


def read_until(process: subprocess.Popen[str], text: str) -> str:
    """Return the demo's output up to the line with `text`."""
    assert process.stdout is not None
    printed = ""
    for line in process.stdout:
        printed += line
        if text in line:
            return printed
    raise AssertionError(f"the demo ended without {text!r}:\n{printed}")


def test_the_demo_with_once_succeeds_and_shows_the_expected_sources(tmp_path: Path) -> None:
    with demo(tmp_path, "--once") as process:
        printed, _ = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0, printed
    assert printed.count("yes  ") == 7
    assert printed.count("layer 1") == 5, "once for each node, and for the loaded image"
    assert re.search(r"(?s)node-a pulls.*? layer 1 [^\n]* upstream", printed)
    assert re.search(r"(?s)node-b pulls.*? layer 1 [^\n]* peer node-a", printed)
    assert re.search(r"(?s)node-c pulls.*? layer \d [^\n]* peer node-b", printed)
    assert re.search(r"(?s)node-d pulls.*? layer 1 [^\n]* store", printed)


def test_the_demo_without_once_runs_until_ctrl_c(tmp_path: Path) -> None:
    with demo(tmp_path) as process:
        printed = read_until(process, "skopeo copy")
        pages = re.findall(r"http://\S+/-/", printed)
        assert printed.index(pages[0]) < printed.index("node-a pulls")
        for page in (pages[0], pages[0].removesuffix("-/")):
            with urllib.request.urlopen(page, timeout=TIMEOUT_S) as answer:
                assert b"<title>Skvaller</title>" in answer.read()
        status = [sys.executable, "-m", "mirror", "status", "--agent", pages[0].removesuffix("/-/")]
        assert re.search(r"saved: .* 100%", subprocess.check_output(status, text=True, timeout=TIMEOUT_S))
        commands = re.findall(r"^  (\S+ -m mirror .* --agent .*)$", printed, re.MULTILINE)
        assert len(commands) == 5
        for command in commands:
            done = subprocess.run(command.split(), check=False, capture_output=True, text=True, timeout=TIMEOUT_S)
            assert (done.returncode, done.stderr) == (0, "")
        url = re.search(r"curl .* '(http://[^']+)'", printed)
        assert url is not None
        with urllib.request.urlopen(url[1], timeout=TIMEOUT_S) as answer:
            assert answer.headers["Skvaller-Source"] == "store"
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize("moment", ["Building", "Starting", "node-a pulls"])
def test_a_signal_at_any_moment_ends_the_demo_cleanly(tmp_path: Path, moment: str) -> None:
    with demo(tmp_path) as process:
        read_until(process, moment)
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_S) == 128 + signal.SIGTERM
