"""Prints the demo: one line for each check, and on a terminal progress bars that vanish after each pull."""

import sys
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from rich.markup import escape
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TransferSpeedColumn

from mirror.commands.demo.scene import PASSWORD, PRIVATE, REPOSITORY, TAG, USER

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from rich.console import Console
    from rich.progress import TaskID

    from mirror.commands.demo import client
    from mirror.commands.demo.client import Fetched
    from mirror.commands.demo.scene import Agent


class View:
    """Prints the demo's output to `console`, which is standard output by default."""

    def __init__(self, console: Console) -> None:
        self._console = console

    def say(self, text: str) -> None:
        """Print a line."""
        self._console.print(escape(text))

    @contextmanager
    def pulling(self) -> Iterator[client.ProgressObserver]:
        """Yield an object that displays the progress of one pull."""
        columns = (TextColumn("  {task.description:<9}"), BarColumn(), DownloadColumn(), TransferSpeedColumn())
        server = TextColumn("{task.fields[server]}")
        bars = Progress(*columns, server, console=self._console, transient=True)
        # Without a terminal the bars are never started, because they would leave an empty line.
        with bars if self._console.is_interactive else nullcontext():
            yield _Bars(bars)

    def claim(self, text: str, *, held: bool) -> None:
        """Print a statement that the demo has checked, and whether it was true."""
        self.say(f"{'yes' if held else 'NO ':3}  {text}")

    def objects(self, objects: Sequence[Fetched]) -> None:
        """Print the source of each object, to explain a check that failed."""
        for each in objects:
            self.say(f"     {each.name:<9}{each.size:>12,} bytes  {_served(each)}")

    def page(self, agent: Agent) -> None:
        """Print the address of the live page."""
        self.say(f"Watch it: {agent.url}/-/")

    def invite(self, agent: Agent) -> None:
        """Print commands that the user can try while the agents stay up."""
        self.say("\nThe agents stay up until Ctrl-C. Try in another terminal:")
        for command in ("status", f"explain {REPOSITORY}:{TAG}", "top"):
            self.say(f"  {_program()} {command} --agent {agent.url}")
        self.say(f"  curl -Iu {USER}:{PASSWORD} {agent.url}/v2/{PRIVATE}/manifests/{TAG}")


def _program() -> str:
    """The command that starts this program."""
    called = Path(sys.argv[0])
    return sys.argv[0] if called.name == "skvaller" else f"{sys.executable} -m mirror"


class _Bars:
    """Displays a pull: one progress bar for each object."""

    def __init__(self, bars: Progress) -> None:
        self._bars = bars
        self._tasks: dict[str, TaskID] = {}

    def begin(self, name: str, size: int) -> None:
        self._tasks[name] = self._bars.add_task(name, total=size, server="")

    def advance(self, name: str, size: int) -> None:
        self._bars.advance(self._tasks[name], size)

    def end(self, fetched: Fetched) -> None:
        self._bars.update(self._tasks[fetched.name], server=escape(_served(fetched)))


def _served(fetched: Fetched) -> str:
    return fetched.server + ("" if fetched.right else "  WRONG DIGEST")
