"""In any order of arrival at a rollout, every node gets the right bytes, and the registry sends them once."""

import subprocess
import sys

import pytest

from tests.faults.roll_out import CASES

PULLED_S = 100


@pytest.mark.parametrize("case", CASES)
def test_every_node_gets_the_right_bytes(case: str) -> None:
    command = [sys.executable, "-m", "tests.faults.roll_out", case]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PULLED_S, check=False)
    assert ended.returncode == 0, ended.stderr
