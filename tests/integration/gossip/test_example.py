"""The example on the library's page works as the page says, in three processes."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from pathlib import Path

from tests.support.ports import free_ports
from tests.waiting import until

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "reference" / "gossip.md"


def adjacent_ports(count: int) -> list[int]:
    """Return free ports whose successors are free too."""
    free = free_ports(8 * count)
    return [port for port in free if port % 2 == 0 and port + 1 in free][:count]


async def test_the_example_finds_holders_and_reports_joins_a_leave_and_a_failure(tmp_path: Path) -> None:
    page = PAGE.read_text()
    [program] = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    # A test runner in the background starts its children with SIGINT ignored, unlike a terminal.
    prelude = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    (tmp_path / "member.py").write_text(prelude + program)
    commands = re.findall(r"^python (member\.py .*)$", page, re.MULTILINE)
    ports = dict(zip(("7000", "7002", "7004"), map(str, adjacent_ports(3)), strict=True))
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "CLUSTER_SECRET": "x" * 44}
    processes = {}

    def printed(name: str) -> set[str]:
        return set((tmp_path / name).read_text().splitlines())

    try:
        for command in commands:
            arguments = re.sub(r"700\d", lambda match: ports[match[0]], command).split()
            with (tmp_path / arguments[1]).open("w") as output:
                processes[arguments[1]] = await asyncio.create_subprocess_exec(
                    sys.executable, *arguments, cwd=tmp_path, env=environment, stdout=output
                )
        await until(lambda: printed("a") >= {"c has cherry", "Joined b", "Joined c"})
        await until(lambda: printed("b") >= {"a has apple", "Joined a", "Joined c"})
        await until(lambda: printed("c") >= {"b has banana", "Joined a", "Joined b"})
        # The failure comes first, because keys can arrive before the subscription that carries a leave is connected.
        processes["c"].kill()
        await until(lambda: "Failed c" in printed("a") & printed("b"))
        processes["b"].send_signal(signal.SIGINT)
        await until(lambda: "Left b" in printed("a"))
    finally:
        for process in processes.values():
            if process.returncode is None:
                process.kill()
            await process.wait()
