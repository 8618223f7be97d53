"""`skvaller doctor`: check that pulls on this node go through the mirror, and say what to fix."""

import asyncio
import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from mirror.admin.api.client import NotOperatorError, add_agent_option
from mirror.commands import Commands
from mirror.commands.configure import CONFIG
from mirror.config.runtimes.podman import REGISTRIES_CONF
from mirror.config.settings.installed import SETTINGS_FILE, settings_file
from mirror.config.settings.settings import CONFIG_VARIABLE

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator, Sequence

    from mirror.admin.doctor import DoctorPaths, Finding

LABELS = {0: "ok", 1: "warning", 2: "PROBLEM", -1: "unknown", -2: "hint"}
"""The label that is printed for each level of a finding."""


def add(commands: Commands[argparse.ArgumentParser]) -> None:
    """Declare the command."""
    doctor = commands.add_parser(
        "doctor",
        help="check that this node uses the mirror, and say what to fix",
        description="Check this node: the agent and its settings, the container runtime and its configuration, the "
        "hosts.toml files, and the connections to other nodes. As proof, the runtime is asked to pull a test image "
        "that does not exist. Nothing is changed. Exit code: 0 healthy (hints do not count), 1 warnings, 2 problems.",
    )
    doctor.add_argument("--certs-dir", type=Path, metavar="DIR",
                        help="directory of hosts.toml files [default: containerd's config_path]")  # fmt: skip
    doctor.add_argument("--containerd-config", type=Path, default=CONFIG, metavar="FILE",
                        help="containerd's configuration [default: %(default)s]")  # fmt: skip
    doctor.add_argument("--registries-conf", type=Path, default=REGISTRIES_CONF, metavar="FILE",
                        help="podman's registries.conf [default: %(default)s]")  # fmt: skip
    doctor.add_argument("--containerd-socket", type=Path, metavar="FILE",
                        help="containerd's socket [default: the one that the agent uses]")  # fmt: skip
    doctor.add_argument("--config", type=Path, metavar="FILE",
                        help="the agent's settings file, checked if the agent is not running "
                        f"[default: {CONFIG_VARIABLE}, or {SETTINGS_FILE}]")  # fmt: skip
    doctor.add_argument("--json", action="store_true", help="print the findings as JSON")
    add_agent_option(doctor)
    doctor.set_defaults(run=_run)


def _run(options: argparse.Namespace) -> int:
    from mirror.admin.doctor import DoctorPaths

    files = (options.certs_dir, options.containerd_config, options.containerd_socket, options.registries_conf)
    # With a custom path for containerd, the user is checking that containerd, so Docker is not checked.
    docker = files[:3] == (None, CONFIG, None)
    return _examine(DoctorPaths(options.agent, *files, options.config or settings_file(), docker), as_json=options.json)


def examine(agent_url: str) -> int:
    """Run the checks like `skvaller doctor` without flags, and return its exit code."""
    from mirror.admin.doctor import DoctorPaths

    return _examine(DoctorPaths(agent_url, None, CONFIG, settings=settings_file(), docker=True), as_json=False)


def _examine(places: DoctorPaths, *, as_json: bool) -> int:
    from mirror.admin.doctor import Finding, Level, diagnose, gather

    try:
        findings = diagnose(asyncio.run(gather(places)))
    except NotOperatorError as error:
        findings = [Finding("agent", Level.PROBLEM, f"Nothing was checked, because {error}.")]
    if as_json:
        print(json.dumps([asdict(finding) | {"level": finding.level.name.lower()} for finding in findings], indent=2))
    else:
        print("\n".join(finding_lines(findings)))
    return max(0, *(int(finding.level) for finding in findings))


def finding_lines(findings: Sequence[Finding]) -> Iterator[str]:
    """Format the findings, each with its reason and remedy."""
    for finding in findings:
        yield f"{LABELS[finding.level]:8} {finding.check}: {finding.what}"
        if finding.why:
            yield f"{'':11}{finding.why}"
        if finding.remedy:
            yield f"{'':9}> {finding.remedy}"
