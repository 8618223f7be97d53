"""The doctor on a node that had Spegel, and on one with CRI-O."""

from dataclasses import replace
from pathlib import Path

import pytest

from mirror.admin.doctor.checks import diagnose
from mirror.admin.doctor.facts import Probe, Runtime
from mirror.admin.doctor.findings import Level
from mirror.admin.doctor.gather import DoctorPaths, gather
from mirror.config.runtimes.containerd import ConfigureOptions, cleanup, configure
from tests.lab.process import run
from tests.support.serving import answering, scripted
from tests.unit.admin.doctor.healthy_node import WELL, agent
from tests.unit.config.runtimes.file_trees import put

SPEGELS = "[host.'http://10.0.0.7:30021']\ncapabilities = ['pull', 'resolve']"
OWN = '[host."https://cache.example"]\n'


@pytest.mark.parametrize("mirrored", ["_default", "docker.io"])
async def test_the_remedy_for_spegels_leftovers_restores_saved_files_and_keeps_newer_ones(
    tmp_path: Path, mirrored: str
) -> None:
    root = tmp_path / "it's certs.d"
    files = {"_backup/_default": OWN, "_backup/a.example": OWN, "_backup/b.example": "# old\n", "b.example": OWN}
    for name, text in (files | {mirrored: SPEGELS}).items():
        put(root, f"{name}/hosts.toml", text)

    async def complaints() -> list:
        configure(ConfigureOptions(root))
        async with scripted(answering("404 Not Found", ["Content-Length: 0"], b"")) as server:
            found = await gather(DoctorPaths(server.url, root, *[tmp_path / "none"] * 3))
        findings = diagnose(replace(WELL, hosts=found.hosts, spegel=found.spegel))
        assert "_443_" not in str(findings)
        return [each for each in findings if each.level is not Level.OK]

    [finding] = await complaints()
    assert finding.check == "spegel"
    await run("sh", "-c", finding.remedy.partition("\n\n")[2])
    assert await complaints() == []
    cleanup(root)
    left = {file.parent.name: file.read_text() for file in root.glob("*/hosts.toml")}
    assert left == dict.fromkeys(["_default", "a.example", "b.example"], OWN)


@pytest.mark.parametrize("store", ["oci-layout", "containerd"])
def test_containerds_files_are_missed_only_on_a_node_whose_agent_expects_containerd(store: str) -> None:
    absent = Runtime(Path("/none"), error="no such file")
    facts = replace(WELL, agent=agent(store=store), runtime=absent, config=None, hosts=None, probe=Probe(None))
    found = {each.check: each.level for each in diagnose(facts) if each.level is not Level.OK}
    if store == "containerd":
        assert found["hosts"] is Level.PROBLEM
    else:
        assert found == {"runtime": Level.UNKNOWN}
