"""`free_ports` never hands the same port to two threads or processes."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.ports import free_ports


@pytest.mark.slow
def test_threads_get_different_ports():
    with ThreadPoolExecutor(8) as threads:
        ports = [port for found in threads.map(free_ports, [4] * 40) for port in found]
    assert len(set(ports)) == 160


def test_processes_get_different_ports():
    own = free_ports(150)
    program = "from tests.support.ports import free_ports; print(*free_ports(150))"
    others = subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parents[2]).split()
    assert len({*own, *map(int, others)}) == 300
