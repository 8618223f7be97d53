"""`skvaller demo` as a user runs it: real agents, real sockets, and nothing left behind."""

import os
import re
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

from mirror.upstream.challenge import basic_header

if TYPE_CHECKING:
    from collections.abc import Iterator

TIMEOUT_S: Final = 300.0
SCREEN_LINES: Final = 24
SCREEN_COLUMNS: Final = 80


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


def head_status(url: str, user: str, password: str) -> int:
    """Send the request of `curl -Iu`, and return the response's status."""
    request = urllib.request.Request(url, method="HEAD", headers={"Authorization": basic_header(user, password)})
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def usual_lines(printed: str) -> list[str]:
    """Return the lines of the output, without those that only a busy machine adds."""
    return [line for line in printed.splitlines() if "is still starting" not in line]


def test_the_demo_with_once_succeeds_and_shows_the_expected_sources(tmp_path: Path) -> None:
    with demo(tmp_path, "--once") as process:
        printed, _ = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0, printed
    assert printed.count("yes  ") == 9
    before, outage = printed.split("The registry is down")
    assert "yes  node-a got the public image from the registry" in before
    assert "yes  node-b got it from node-a" in before
    assert "yes  node-c got the public image from node-a and node-b" in outage
    assert "yes  node-c got the private image from node-a with the right password" in outage
    assert "yes  node-c did not get the private image with a wrong password" in outage
    assert "yes  node-d had the public image before it pulled" in outage
    assert len(usual_lines(printed)) < SCREEN_LINES
    assert max(map(len, usual_lines(printed))) <= SCREEN_COLUMNS


def test_the_demo_without_once_runs_until_ctrl_c(tmp_path: Path) -> None:
    with demo(tmp_path) as process:
        printed = read_until(process, "curl ")
        assert len(usual_lines(printed)) < SCREEN_LINES
        pages = re.findall(r"http://\S+/-/", printed)
        assert printed.index(pages[0]) < printed.index("node-a got")
        for page in (pages[0], pages[0].removesuffix("-/")):
            with urllib.request.urlopen(page, timeout=TIMEOUT_S) as answer:
                assert b"<title>Skvaller</title>" in answer.read()
        status = [sys.executable, "-m", "mirror", "status", "--agent", pages[0].removesuffix("/-/")]
        assert re.search(r"saved: .* 100%", subprocess.check_output(status, text=True, timeout=TIMEOUT_S))
        commands = re.findall(r"^  (\S+ -m mirror .* --agent .*)$", printed, re.MULTILINE)
        assert len(commands) == 3
        for command in commands:
            done = subprocess.run(command.split(), check=False, capture_output=True, text=True, timeout=TIMEOUT_S)
            assert (done.returncode, done.stderr) == (0, "")
        curl = re.search(r"curl -Iu (\w+):(\w+) (http://\S+)", printed)
        assert curl is not None
        user, password, url = curl.groups()
        assert head_status(url, user, password) == 200
        assert head_status(url, user, "wrong") == 503
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize("moment", ["Building", "Starting", "The registry is up"])
def test_a_signal_at_any_moment_ends_the_demo_cleanly(tmp_path: Path, moment: str) -> None:
    with demo(tmp_path) as process:
        read_until(process, moment)
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_S) == 128 + signal.SIGTERM
