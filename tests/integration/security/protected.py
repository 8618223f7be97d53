"""Starts agents that protect a private registry."""

from collections.abc import Sequence
from pathlib import Path

from tests.integration.agents import Agent
from tests.lab import Node

RULE = '[registries."private.test"]\nauthorize = "upstream"\n'


def flags(node: Node, store: str, file: str = "", places: Sequence[str] = ()) -> list[str | Path]:
    """Return an agent's flags for this store, the settings text `file`, and the registry locations `places`."""
    arguments: list[str | Path] = ["--registries", " ".join(places)]
    if store == "oci-layout":
        arguments += ["--store", store, "--layout-dir", node.directory / "layout", "--spool-dir", node.directory]
    if file:
        written = node.directory / "skvaller.toml"
        written.write_text(file)
        arguments += ["--config", written]
    return arguments


async def start(node: Node, extra: Sequence[str | Path], seed: Node | None = None, code: Path | None = None) -> Agent:
    seeds = f"{seed.address}:29993" if seed else ""
    agent = Agent(node, seeds, (), extra, code) if code else Agent(node, seeds, (), extra)
    await agent.start()
    return agent
