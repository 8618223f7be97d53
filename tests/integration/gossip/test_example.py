"""The examples on the library's page work as the page says, with a network namespace for each machine."""

import asyncio
import os
import re
import signal
import sys
from pathlib import Path
from textwrap import indent

import pytest

from tests.lab.network import claim
from tests.lab.process import within
from tests.lab.requirements import require
from tests.waiting import until

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "reference" / "gossip.md"
LOOP = "        async for event"
SUBSCRIBED = """\
        from tests.integration.gossip.nodes import listens_to, until
        await until(lambda: all(listens_to(node, member.name) for member in node.members()))
"""
"""Keys can arrive before the subscription that carries a leave is connected. Only a test is quick enough to notice."""


@pytest.mark.parametrize(
    ("with_keys", "stop", "last_lines"),
    [(False, signal.SIGKILL, ["Suspected b", "Failed b"]), (True, signal.SIGINT, ["Left b"])],
)
async def test_the_examples_report_a_join_a_holder_a_failure_and_a_leave(
    tmp_path: Path, *, with_keys: bool, stop: signal.Signals, last_lines: list[str]
) -> None:
    require("ip", "nsenter", root=True)
    page = PAGE.read_text()
    program, keys = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    if with_keys:
        program = program.replace(LOOP, indent(keys, " " * 8) + SUBSCRIBED + LOOP)
    # A test runner in the background starts its children with SIGINT ignored, unlike a terminal.
    prelude = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    (tmp_path / "member.py").write_text(prelude + program)
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "CLUSTER_SECRET": "x" * 44}
    processes = {}

    def printed(name: str) -> list[str]:
        return (tmp_path / name).read_text().splitlines()

    with claim() as network:
        machines = {f"10.0.0.{number}": network.add_namespace(number) for number in (1, 2)}
        try:
            for command, machine in re.findall(r"^python (member\.py .*) # on (.*)$", page, re.MULTILINE):
                arguments = re.sub(r"10\.0\.0\.\d", lambda match: machines[match[0]][1], command).split()
                words = [*within(machines[machine][0]), sys.executable, *arguments]
                with (tmp_path / arguments[1]).open("w") as output:
                    processes[arguments[1]] = await asyncio.create_subprocess_exec(
                        *words, cwd=tmp_path, env=environment, stdout=output
                    )
            await until(lambda: "Joined b" in printed("a") and "Joined a" in printed("b"))
            assert printed("a")[0] == ("b has apple" if with_keys else "Joined b")
            processes["b"].send_signal(stop)
            await until(lambda: printed("a")[-1] == last_lines[-1])
            assert set(last_lines) <= set(printed("a"))
        finally:
            for process in processes.values():
                if process.returncode is None:
                    process.kill()
                await process.wait()
