"""Which client ports the agent also serves below 1024, and that it takes those for its own."""

import pytest

from mirror.config.runtimes.existing_hosts import read_existing_hosts
from mirror.config.runtimes.routed_registries import bypassing
from mirror.config.settings.settings import load


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({}, {29990: 990}),
        ({"low_ports": "false"}, {}),
        ({"client_port": "990"}, {}),
        ({"registry_ports": "docker.io=29996,quay.io=29443,ghcr.io=30000"}, {29990: 990, 29996: 996}),
        ({"registry_ports": "docker.io=996,quay.io=29996"}, {29990: 990}),
    ],
)
def test_a_client_port_of_the_usual_range_gets_its_low_port_if_that_is_free(flags, expected):
    assert load({"low_ports": "true"} | flags, {}, None).served_low_ports == expected


@pytest.mark.parametrize(("port", "is_agent"), [(29990, True), (990, True), (991, False)])
def test_an_entry_with_the_low_port_leads_to_the_agent_and_is_no_mirror_for_it(tmp_path, port, is_agent):
    for name, listed in (("corp.test", port), ("other.test", 29990)):
        (tmp_path / name).mkdir()
        (tmp_path / name / "hosts.toml").write_text(f'[host."http://127.0.0.1:{listed}"]\n')
    assert bool(read_existing_hosts(tmp_path, 29990)["corp.test"].mirrors) is not is_agent
    assert bool(bypassing(["corp.test"], tmp_path, 29990, docker=False)) is not is_agent
