"""Writes and reads the page that describes the last run in which all of these tests passed."""

from __future__ import annotations

import os
import re
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tests.k8s.cluster.build import PROGRAMS, containerd, coredns_version, kubernetes_version
from tests.k8s.tools import HELM_VERSIONS, ROOT, helm_program, helm_version
from tests.lab.fetch_containerd import version

if TYPE_CHECKING:
    from collections.abc import Mapping

REPORT: Final = Path(__file__).with_name("REPORT.md")


def write_report(seconds: Mapping[str, float]) -> None:
    """Write the page. `seconds` has the duration of each test by its name."""
    described = ("git", "describe", "--always", "--abbrev=12", "--dirty=, with changes that were not committed")
    commit = subprocess.run(described, cwd=ROOT, capture_output=True, text=True, timeout=10, check=False).stdout.strip()
    system = os.uname()
    facts = {
        "when": f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC",
        "commit": commit or "not known",
        "Kubernetes": f"{kubernetes_version()} ({', '.join(PROGRAMS)})",
        "containerd": version(containerd()),
        "CoreDNS": coredns_version(),
        "helm": ", ".join(helm_version(helm_program(major)) for major in HELM_VERSIONS),
        "machine": f"{system.sysname} {system.release.partition('-')[0]}, {os.cpu_count()} cores",
    }
    lines = [
        "# The last green run on a real Kubernetes",
        "",
        "`tox -e k8s-cluster` writes this page when all of its tests have passed, and leaves it alone otherwise.",
        "",
        "| | |",
        "|---|---|",
        *(f"| {name} | {fact} |" for name, fact in facts.items()),
        "",
        "| what was shown | seconds |",
        "|---|---|",
        *(f"| {_claim(name)} | {took:.0f} |" for name, took in seconds.items()),
    ]
    REPORT.write_text("\n".join(lines) + "\n")


def last_duration_s(name: str) -> int | None:
    """How long a test took, or None if the page does not have it."""
    row = re.search(rf"(?m)^\| {re.escape(_claim(name))} \| (\d+) \|$", REPORT.read_text())
    return int(row[1]) if row else None


def _claim(name: str) -> str:
    return name.removeprefix("test_").replace("_", " ")
