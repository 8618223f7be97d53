"""Prints the demo: progress bars on a terminal, plain lines elsewhere, and a table at the end."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from rich.markup import escape
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TransferSpeedColumn
from rich.table import Table

from mirror.commands.demo.scene import REPOSITORY, TAG

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from rich.console import Console
    from rich.progress import TaskID

    from mirror.commands.demo import client
    from mirror.commands.demo.client import Fetched
    from mirror.commands.demo.scene import Agent


@dataclass(frozen=True, slots=True)
class Pulled:
    """One pull through one node: its objects, its duration, and the load that it put on the registry."""

    node: str
    objects: Sequence[Fetched]
    duration_s: float
    registry_requests: int
    registry_bytes: int


@dataclass(frozen=True, slots=True)
class Claim:
    """A statement about the demo's result. `held` says whether the statement was true."""

    text: str
    held: bool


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
        if not self._console.is_terminal:
            yield _Lines(self)
            return
        columns = (TextColumn("  {task.description:<9}"), BarColumn(), DownloadColumn(), TransferSpeedColumn())
        with Progress(*columns, TextColumn("{task.fields[server]}"), console=self._console) as bars:
            yield _Bars(bars)

    def table(self, pulls: Sequence[Pulled]) -> None:
        """Print the source of each pull, and the load that it put on the registry."""
        table = Table(title=f"{REPOSITORY}:{TAG}", title_justify="left")
        for heading in ("node", "served by", "bytes", "ms", "registry: requests", "registry: bytes"):
            table.add_column(heading, justify="left" if heading in {"node", "served by"} else "right")
        for pulled in pulls:
            size = sum(fetched.size for fetched in pulled.objects)
            servers = ", ".join(sorted({fetched.server for fetched in pulled.objects}))
            cost = (str(pulled.registry_requests), f"{pulled.registry_bytes:,}")
            table.add_row(pulled.node, escape(servers), f"{size:,}", _ms(pulled.duration_s), *cost)
        self._console.print(table)

    def claims(self, claims: Sequence[Claim]) -> None:
        """Print each statement that the demo has checked, and whether it was true."""
        for claim in claims:
            self.say(f"{'yes' if claim.held else 'NO ':3}  {claim.text}")

    def page(self, agent: Agent) -> None:
        """Print the address of the live page."""
        self.say(f"Watch it: {agent.url}/-/")

    def invite(self, agents: Sequence[Agent], layer: Fetched) -> None:
        """Print commands that the user can try while the agents stay up."""
        last = agents[-1]
        blob = f"{last.url}/v2/{REPOSITORY.name}/blobs/{layer.digest}?ns={REPOSITORY.registry}"
        image = f"docker://{last.url.removeprefix('http://')}/{REPOSITORY}:{TAG}"
        commands = ["status", "members", f"find {REPOSITORY.name}", f"explain {REPOSITORY}:{TAG}", "top"]
        lines = ["", "The live page of each agent:"]
        lines += [f"  {agent.name}: {agent.url}/-/   metrics: {agent.metrics_url}/metrics" for agent in agents]
        lines += ["", "The registry is still stopped, and the agents stay up until Ctrl-C. Try in another terminal:"]
        lines += [f"  {_program()} {command} --agent {last.url}" for command in commands]
        lines.append(f"  curl -s -o /dev/null -D - '{blob}'")
        lines.append(f"  skopeo copy --src-tls-verify=false {image} oci:demo-image:demo")
        self.say("\n".join(lines))


def _program() -> str:
    """The command that starts this program."""
    called = Path(sys.argv[0])
    return sys.argv[0] if called.name == "skvaller" else f"{sys.executable} -m mirror"


class _Lines:
    """Displays a pull without a terminal: one line for each finished object."""

    def __init__(self, view: View) -> None:
        self._view = view

    def begin(self, name: str, size: int) -> None:
        pass

    def advance(self, name: str, size: int) -> None:
        pass

    def end(self, fetched: Fetched) -> None:
        text = f"  {fetched.name:<9}{fetched.size:>12,} bytes {_ms(fetched.duration_s):>8} ms  {_served(fetched)}"
        self._view.say(text)


class _Bars:
    """Displays a pull on a terminal: one progress bar for each object."""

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


def _ms(duration_s: float) -> str:
    return f"{duration_s * 1000:,.1f}"
