"""Checks that the runtimes can tell the agent from another program on its ports.

A runtime is safe if it checks the agent's certificate (`mirror.config.runtimes.agent_key`), or if it uses a port that
no ordinary user can bind.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from mirror.admin.doctor.docker import is_docker_host
from mirror.admin.doctor.findings import Finding, Level
from mirror.config.runtimes.hosts_toml import with_tls
from mirror.config.settings.low_ports import low_port

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from mirror.admin.doctor.facts import HostsFile, NodeFacts

UNPRIVILEGED_FROM: Final = 1024
_RISK: Final = (
    "While the agent is down, any local user can take its port, receive passwords, and answer with any image."
)
_BYPASSED: Final = "The handshake fails, so pulls bypass the mirror."


def check_impostors(facts: NodeFacts) -> Iterator[Finding]:
    """Report entries that expect another certificate and, unless `encrypt` is off, those that accept any program."""
    if facts.agent is None:
        return
    files = facts.hosts or ()
    if stale := [file for file in files if file.certificate and not _trusts_agent(file, facts)]:
        what = f"The certificate in {_paths(stale)} is not the agent's."
        yield Finding(
            "certificate", Level.PROBLEM, what, _BYPASSED, "Run `skvaller configure`, or restart this node's pod."
        )
    review = facts.podman_review
    is_insecure = any(each.is_insecure for each in facts.podman)
    if review and review.has_other_certificate and not is_insecure:
        what = "podman does not have the agent's certificate."
        yield Finding("certificate", Level.PROBLEM, what, _BYPASSED, f"Run `{review.command}`.")
    if facts.tls.get("encrypt"):
        yield from _check_plain_entries(facts)


def _check_plain_entries(facts: NodeFacts) -> Iterator[Finding]:
    mirror = facts.agent_url.rstrip("/")
    reader = _reader_of_hosts_files(facts)
    urls = [(file, url.rstrip("/")) for file in facts.hosts or () for url, _ in file.hosts if reader]
    plain = [file for file, url in urls if url == mirror]
    if plain and _is_open(mirror):
        if (low := facts.low_url(mirror)) != mirror:
            remedy = f"Change the entry to {low}, where the agent listens too."
        else:
            remedy = (
                "Run `skvaller configure`; the agent needs an epoch_file for its key. If you or the platform wrote the "
                f"entry, turn on low_ports (in the chart: lowPorts), {_low_port_step(mirror)}."
            )
        yield Finding(
            "certificate",
            Level.WARNING,
            f"The agent is listed without a certificate in {_paths(plain)}.",
            _RISK,
            remedy,
        )
    elif not plain and any(url == with_tls(mirror) and _trusts_agent(file, facts) for file, url in urls):
        yield Finding("certificate", Level.OK, f"{reader} checks the agent's certificate.")
    if any(each.is_insecure and _is_open(f"//{each.location}") for each in facts.podman):
        command = facts.podman_review.command if facts.podman_review else "skvaller configure --runtime podman"
        remedy = f"Run `{command}`. The agent needs an epoch_file for its key."
        yield Finding("certificate", Level.WARNING, "podman does not check the agent's certificate.", _RISK, remedy)
    engine = facts.docker.machine.docker if facts.docker and facts.docker.machine else None
    assert facts.agent is not None
    for url in engine.mirrors if engine and not engine.reads_hosts_toml else ():
        if _is_open(url) and urlsplit(url).port in facts.agent["registry_ports"].values():
            yield Finding(
                "certificate",
                Level.WARNING,
                f"Docker sends its password for Docker Hub to {url}, and cannot check that the agent is there.",
                _RISK,
                "Run `skvaller install --reload-docker --registry-ports docker.io=996`, with your other registry ports "
                "added. If you wrote that entry of daemon.json, change its port too.",
            )


def _trusts_agent(file: HostsFile, facts: NodeFacts) -> bool:
    certificate = facts.tls.get("certificate", "")
    return bool(certificate) and certificate in file.certificate


def _low_port_step(mirror: str) -> str:
    port = urlsplit(mirror).port or 0
    if low_port(port) == port:
        return "give client_port the form 299NN, and use port 9NN there"
    return f"and use port {low_port(port)} there"


def _reader_of_hosts_files(facts: NodeFacts) -> str | None:
    """Name the runtime that takes its mirrors from hosts.toml files. Docker's classic store does not."""
    machine = facts.docker.machine if facts.docker and is_docker_host(facts) else None
    if machine is None or machine.docker is None or machine.nerdctl:
        return "containerd"
    return "Docker" if machine.docker.reads_hosts_toml else None


def _is_open(url: str) -> bool:
    """Whether an ordinary user can bind the URL's port."""
    with suppress(ValueError):
        return (urlsplit(url).port or 0) >= UNPRIVILEGED_FROM
    return False


def _paths(files: Sequence[HostsFile]) -> str:
    return f"{files[0].path}" + (f" and {len(files) - 1} more" if files[1:] else "")
