"""Runs `skvaller doctor` on a node."""

import json
from typing import Any

from tests.integration.agents import COMMAND, ROOT
from tests.lab import Node


async def doctor(node: Node, *options: str) -> tuple[int, dict[str, list[dict[str, Any]]]]:
    """The exit code, and the findings by check."""
    command = [
        *COMMAND,
        "doctor",
        "--json",
        *("--certs-dir", node.certs_d),
        *("--containerd-config", node.directory / "config.toml"),
        *options,
    ]
    shell = " ".join(map(str, command)) + "; echo exit=$?"
    said = await node.run("sh", "-c", shell, environment={"PYTHONPATH": str(ROOT)})
    text, _, code = said.rpartition("exit=")
    findings: dict[str, list[dict[str, Any]]] = {}
    for finding in json.loads(text):
        findings.setdefault(finding["check"], []).append(finding)
    return int(code), findings
