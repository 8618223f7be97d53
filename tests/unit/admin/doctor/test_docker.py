"""Each way in which a Docker host can be broken has a finding with a remedy, and a healthy one has none."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from mirror.admin.doctor.docker import DockerFacts, check_docker
from mirror.admin.doctor.findings import Level
from mirror.config.installation.detection import Machine
from mirror.config.runtimes.atomic_files import Action, Change
from mirror.config.runtimes.docker_config import DockerConfig
from mirror.config.runtimes.docker_engine import Engine

SOCKET = "/run/containerd/containerd.sock"
MODERN = Machine(docker=Engine("28.5.2", containerd_store=True, containerd_socket=Path(SOCKET)))
CLASSIC = Machine(docker=Engine("20.10.24", containerd_store=False))
AGENT = {
    "store": "containerd",
    "store_answers": True,
    "layout_dir": "/layout",
    "containerd_socket": SOCKET,
    "containerd_namespaces": ["moby"],
}
LAYOUT = {"store": "oci-layout"}


def complaints(facts: DockerFacts, agent: dict) -> list[tuple[Level, str]]:
    findings = check_docker(SimpleNamespace(docker=facts, agent=AGENT | agent))
    return [(each.level, each.remedy) for each in findings if each.level > Level.OK]


@pytest.mark.parametrize(("machine", "agent"), [(MODERN, {}), (CLASSIC, LAYOUT), (replace(CLASSIC, kubelet=True), {})])
def test_a_healthy_host_has_no_warning(machine: Machine, agent: dict) -> None:
    assert complaints(DockerFacts(machine, asked=True), agent) == []


@pytest.mark.parametrize(
    ("facts", "agent", "level", "remedy"),
    [
        (DockerFacts(MODERN, asked=False), {}, Level.PROBLEM, "skvaller install"),
        (DockerFacts(replace(MODERN, kubelet=True), asked=False), {}, Level.WARNING, "skvaller install"),
        (
            DockerFacts(replace(CLASSIC, docker_config=DockerConfig(mirrors=("http://127.0.0.1:29996",))), asked=False),
            LAYOUT,
            Level.PROBLEM,
            "systemctl reload docker",
        ),
        (
            DockerFacts(replace(MODERN, docker_config=DockerConfig(insecure=("10.0.0.0/8",))), asked=True),
            {},
            Level.WARNING,
            "by name",
        ),
        (DockerFacts(MODERN, True, outdated=(Change(Path("/f"), Action.FAILED, "x"),)), {}, Level.WARNING, "Repair"),
        (DockerFacts(CLASSIC, asked=True), {}, Level.WARNING, "--store oci-layout"),
        (DockerFacts(MODERN, asked=True), LAYOUT, Level.WARNING, "Remove store"),
        (DockerFacts(MODERN, asked=True), {"containerd_socket": "/x"}, Level.WARNING, f"--containerd-socket {SOCKET}"),
        (DockerFacts(MODERN, asked=True), {"containerd_namespaces": ["k8s.io"]}, Level.WARNING, "k8s.io,moby"),
    ],
)
def test_a_broken_host_is_reported_with_a_remedy(facts: DockerFacts, agent: dict, level: Level, remedy: str) -> None:
    [(found, advice)] = complaints(facts, agent)
    assert found is level
    assert remedy in advice


@pytest.mark.parametrize(
    ("machine", "authorize", "hints"), [(MODERN, "upstream", 1), (MODERN, "open", 0), (CLASSIC, "upstream", 0)]
)
def test_a_hint_names_the_protected_registries_whose_private_images_bypass_the_mirror(
    machine: Machine, authorize: str, hints: int
) -> None:
    rules = [{"registry": "registry.test", "authorize": authorize}]
    node = SimpleNamespace(docker=DockerFacts(machine, asked=True), agent=AGENT | {"registries": rules})
    assert [each.level for each in check_docker(node) if "registry.test" in each.what] == [Level.HINT] * hints
