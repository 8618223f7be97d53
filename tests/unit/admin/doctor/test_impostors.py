"""The doctor names each entry that another program could answer, or whose certificate is outdated."""

from dataclasses import replace

import pytest

from mirror.admin.doctor.checks import check_hosts
from mirror.admin.doctor.facts import DockerFacts, PodmanMirror
from mirror.admin.doctor.findings import Level
from mirror.admin.doctor.impostors import check_impostors
from mirror.config.installation.detection import Machine
from mirror.config.runtimes.docker_engine import Engine
from mirror.config.runtimes.podman import Review
from tests.unit.admin.doctor.healthy_node import URL, WELL, agent, hosts_file

CHECKED = replace(hosts_file("https://127.0.0.1:29990"), certificate="ours")
LOW = "http://127.0.0.1:990"


def podman(port: int, *, is_insecure: bool) -> dict:
    mirror = PodmanMirror("docker.io", "docker.io", f"127.0.0.1:{port}", is_insecure)
    return {"podman": (mirror,), "podman_review": Review("skvaller configure", has_other_certificate=True)}


@pytest.mark.parametrize(
    ("changes", "levels"),
    [
        ({"hosts": (CHECKED,)}, [Level.OK]),
        ({"hosts": (replace(CHECKED, certificate="another node's, and ours"),)}, [Level.OK]),
        ({"hosts": (CHECKED, hosts_file(URL))}, [Level.WARNING]),
        ({"hosts": (replace(CHECKED, certificate="earlier"),)}, [Level.PROBLEM]),
        ({"hosts": (CHECKED,), "tls": {"certificate": ""}}, [Level.PROBLEM]),
        ({"hosts": (hosts_file(URL),), "tls": {"certificate": "", "encrypt": False}}, []),
        ({"hosts": (hosts_file(LOW),), "agent_url": LOW}, []),
        (podman(29996, is_insecure=True), [Level.WARNING]),
        (podman(996, is_insecure=True), []),
        (podman(29996, is_insecure=False), [Level.PROBLEM]),
    ],
)
def test_an_entry_needs_the_agents_certificate_or_a_port_below_1024(changes, levels):
    facts = replace(WELL, **{"hosts": (), "tls": {"certificate": "ours", "encrypt": True}} | changes)
    assert [each.level for each in check_impostors(facts)] == levels


@pytest.mark.parametrize(("low_ports", "remedy"), [([990], f"Change the entry to {LOW}"), ([], "turn on low_ports")])
def test_the_remedy_for_a_plain_entry_is_the_low_port_which_counts_as_the_mirror_if_it_is_served(low_ports, remedy):
    facts = replace(WELL, agent=agent(low_ports=low_ports), tls={"certificate": "", "encrypt": True})
    [finding] = check_impostors(facts)
    assert remedy in finding.remedy
    moved = replace(facts, hosts=(hosts_file(LOW),))
    assert not list(check_impostors(moved))
    assert (Level.PROBLEM in {each.level for each in check_hosts(moved)}) is not bool(low_ports)


@pytest.mark.parametrize(("port", "advice"), [(29990, "port 990"), (29917, "port 917"), (5000, "form 299NN")])
def test_the_remedy_for_a_plain_entry_follows_the_client_port(port, advice):
    url = f"http://127.0.0.1:{port}"
    facts = replace(WELL, agent_url=url, hosts=(hosts_file(url),), tls={"certificate": "", "encrypt": True})
    [finding] = check_impostors(facts)
    assert advice in finding.remedy


@pytest.mark.parametrize(
    ("machine", "checking"),
    [
        (Machine(docker=Engine("28.5.2", containerd_store=True)), ["Docker"]),
        (Machine(docker=Engine("20.10.24", containerd_store=False)), []),
        (Machine(docker=Engine("20.10.24", containerd_store=False), nerdctl=True), ["containerd"]),
        (Machine(docker=Engine("20.10.24", containerd_store=False), kubelet=True), ["containerd"]),
    ],
)
def test_only_a_runtime_that_reads_hosts_files_is_said_to_check_the_certificate(machine, checking):
    docker = DockerFacts(machine)
    facts = replace(WELL, docker=docker, hosts=(CHECKED,), tls={"certificate": "ours", "encrypt": True})
    assert [each.what for each in check_impostors(facts)] == [
        f"{each} checks the agent's certificate." for each in checking
    ]
