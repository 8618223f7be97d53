"""The doctor warns if registries.conf redirects a registry to a host that podman reaches only through a path."""

import json
from pathlib import Path

import pytest

from mirror.admin.doctor.findings import Level
from mirror.admin.doctor.gather import DoctorPaths, gather
from mirror.admin.doctor.podman import check_podman
from mirror.config.runtimes.podman import RegistriesConf, configure
from mirror.config.settings.registry_ports import RegistryPort
from tests.support.serving import answering, scripted
from tests.unit.admin.doctor.healthy_node import agent


@pytest.mark.parametrize(
    ("location", "ports", "level"),
    [
        ("harbor.test/hub", {"hub.test": 29996}, Level.WARNING),
        ("harbor.test/hub", {"hub.test": 29996, "harbor.test": 29997}, Level.OK),
        ("hub.test/fork", {"hub.test": 29996}, Level.OK),
    ],
)
async def test_the_host_of_a_location_needs_a_port_too(tmp_path: Path, location: str, ports, level: Level) -> None:
    said = json.dumps(agent(members=[], containerd_socket=str(tmp_path), registry_ports=ports)).encode()
    file = tmp_path / "registries.conf"
    file.write_text(f'[[registry]]\nprefix = "hub.test"\nlocation = "{location}"\n')
    async with scripted(answering("200 OK", [f"Content-Length: {len(said)}"], said)) as local:
        configure(RegistriesConf(file, local.url, [*ports], ports=[RegistryPort(*each) for each in ports.items()]))
        facts = await gather(DoctorPaths(local.url, tmp_path, tmp_path / "c", tmp_path / "socket", file))
    [finding] = check_podman(facts)
    assert finding.level is level
    assert finding.remedy.startswith("Add harbor.test") == (level is Level.WARNING)
