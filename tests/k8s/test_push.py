"""The chart's values for pushed images."""

import asyncio
import os
import re
import shlex
import sys
import tomllib
from pathlib import Path

import pytest

from mirror.cli import make_parser
from mirror.config.runtimes.hosts_toml import certificate_of
from mirror.config.settings.settings import load
from tests.k8s.chart_objects import container, environment, objects
from tests.k8s.tools import CHART, ROOT, helm
from tests.support.ports import free_port
from tests.waiting import until

AGENT = "http://127.0.0.1:29990"
GKE, OPENSHIFT = (f"--values={ROOT}/k8s/values/{name}.yaml" for name in ("gke", "openshift"))


def servers_after_the_pod_stopped(certs: Path, values: str, *files: str) -> dict[str, str]:
    """Run the commands of the `hosts` container, for its start and its stop; returns the `server` of each file."""
    [script] = container("hosts", *files, f"--set=hosts.certsDir={certs},push.enabled=true,{values}")["args"]
    stop, start = re.findall(r"skvaller ([^;\n]*)", script)
    for command in (start, stop):
        options = make_parser().parse_args(shlex.split(command))
        assert options.run(options) == 0
    return servers(certs)


def servers(certs: Path) -> dict[str, str]:
    return {file.parent.name: tomllib.loads(file.read_text())["server"] for file in certs.glob("*/hosts.toml")}


def test_one_value_turns_push_on_and_keeps_containerd_from_asking_the_dns() -> None:
    assert not any("PUSH" in name for name in environment())
    values = "--set=push.enabled=true,push.expiryDays=7,push.registries={docker.io,*.example.com}"
    given = {name: value for name, value in environment(values).items() if "PUSH" in name}
    settings = load({"secret_file": "/secret"}, given, None)
    assert (settings.push, settings.push_bytes_max, settings.push_expiry_days) == (True, 10**10, 7)
    assert settings.push_registries == ("docker.io", "*.example.com")
    assert "--registry skvaller.internal=http://127.0.0.1:29990" in container("hosts", values)["args"][0]


def test_between_two_pods_only_the_pushed_names_stay_and_have_no_fallback(tmp_path: Path) -> None:
    values = "hosts.registries={ghcr.io},push.registries={quay.io}"
    assert servers_after_the_pod_stopped(tmp_path, values) == {"skvaller.internal": AGENT, "quay.io": AGENT}


async def test_the_hosts_container_follows_the_agents_list_except_for_the_registry_of_its_image(tmp_path: Path) -> None:
    values = "push.enabled=true,push.registries={*.example.com},hosts.registries={eu.example.com}"
    hosts = container("hosts", f"--set=hosts.certsDir={tmp_path},{values}")
    assert {"name": "state", "mountPath": "/var/lib/skvaller"} in hosts["volumeMounts"]
    script = hosts["args"][0].replace("/var/lib/skvaller", str(tmp_path))
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    process = await asyncio.create_subprocess_exec(*hosts["command"], script, env=environment)
    try:
        await until(lambda: "eu.example.com" in servers(tmp_path))
        (tmp_path / "epoch.registries").write_text("eu.example.com\nregistry.example.com\n")
        await until(lambda: servers(tmp_path)["eu.example.com"] == AGENT)
        (tmp_path / "epoch.registries").write_text("eu.example.com\nregistry.example.com\n\0\nus.example.com\n")
    finally:
        process.terminate()
        await process.wait()
    assert servers(tmp_path) == dict.fromkeys(("skvaller.internal", "eu.example.com", "us.example.com"), AGENT)


async def test_the_hosts_container_replaces_a_lost_key_and_pushed_names_keep_it_between_two_pods(
    tmp_path: Path,
) -> None:
    hosts = container(
        "hosts", f"--set=hosts.certsDir={tmp_path},push.enabled=true,ports.client={(port := free_port())}"
    )
    script = hosts["args"][0].replace("/var/lib/skvaller", str(tmp_path)).replace("sleep 5", "sleep 0.5")
    environment = {each["name"]: each["value"].replace("/var/lib/skvaller", str(tmp_path)) for each in hosts["env"]}
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    key, file, done = tmp_path / "epoch.tls", tmp_path / "skvaller.internal" / "hosts.toml", tmp_path / "configured"
    script = script.replace("/run/skvaller/startup/configured", str(done))
    process = await asyncio.create_subprocess_exec(*hosts["command"], script, env=environment)
    try:
        await until(done.exists)
        first = certificate_of(file.read_text())
        key.unlink()
        await until(lambda: certificate_of(file.read_text()) != first)
    finally:
        process.terminate()
        await process.wait()
    assert servers(tmp_path) == {"skvaller.internal": f"https://127.0.0.1:{port}"}
    assert key.read_text().startswith(certificate_of(file.read_text()))


def test_a_node_can_pull_the_next_agent_from_a_registry_that_also_takes_pushes(tmp_path: Path) -> None:
    values = "image.repository=team/skvaller,push.registries={docker.io}"
    assert servers_after_the_pod_stopped(tmp_path, values) == {"skvaller.internal": AGENT}


def test_without_the_uninstall_hook_pushed_names_stay_until_push_is_turned_off(tmp_path: Path) -> None:
    values = "hosts.cleanupSeconds=0,push.registries={quay.io}"
    assert servers_after_the_pod_stopped(tmp_path, values) == {"skvaller.internal": AGENT, "quay.io": AGENT}
    assert servers_after_the_pod_stopped(tmp_path, f"{values},push.enabled=false") == {}


def test_on_gke_only_the_files_of_pushed_names_change_and_only_while_push_is_on(tmp_path: Path) -> None:
    gkes = {name: name for name in ("docker.io", "quay.io")}
    for name in gkes:
        (tmp_path / name).mkdir()
        (tmp_path / name / "hosts.toml").write_text(f"server = '{name}'\n[host]\n  [host.'{AGENT}']\n")
    pushed = dict.fromkeys(("skvaller.internal", "quay.io"), AGENT)
    assert servers_after_the_pod_stopped(tmp_path, "push.registries={quay.io}", GKE) == gkes | pushed
    assert servers_after_the_pod_stopped(tmp_path, "push.enabled=false", GKE) == gkes


def test_on_openshift_mirror_sets_keep_cri_o_from_the_real_registries() -> None:
    assert not [kind for kind in objects(OPENSHIFT) if kind.endswith("MirrorSet")]
    made = objects(OPENSHIFT, "--set=push.enabled=true,push.registries={docker.io,*.example.com,corp.test:5000}")
    expected = [
        {
            "source": name,
            "mirrors": [f"127.0.0.1:{port}/{name}" for port in (990, 29990)],
            "mirrorSourcePolicy": "NeverContactSource",
        }
        for name in ("skvaller.internal", "docker.io")
    ]
    assert made["ImageTagMirrorSet"]["spec"] == {"imageTagMirrors": expected}
    assert made["ImageDigestMirrorSet"]["spec"] == {"imageDigestMirrors": expected}


@pytest.mark.parametrize(
    ("values", "warnings"),
    [
        ("push.registries={quay.io}", []),
        ("push.registries={*.corp,registry.example.com}", ["real registry.example.com"]),
        ("push.registries={*.example.com}", ["real registry.example.com"]),
        ("push.registries={*.corp},hosts.enabled=false,push.mirrorSets=true", ["real *.corp"]),
        ("push.registries={corp:5000},hosts.enabled=false,push.mirrorSets=true", ["real corp:5000"]),
        ("push.registries={quay.io},hosts.enabled=false", ["DNS for skvaller.internal, quay.io"]),
        ("hosts.cleanupSeconds=0", ["set push.enabled=false"]),
    ],
)
def test_helm_warns_of_each_fallback_that_it_cannot_prevent(values: str, warnings: list[str]) -> None:
    said = helm("install", "skvaller", CHART, "--dry-run=client", f"--set=push.enabled=true,{values}", major=4)
    printed = said.partition("NOTES:")[2].split("WARNING:")[1:]
    assert all(part in text for part, text in zip(warnings, printed, strict=True))


def test_copies_can_be_kept_from_nodes_that_an_autoscaler_deletes() -> None:
    on, key = "--set=push.enabled=true", "cluster-autoscaler.kubernetes.io/enable-ds-eviction"
    assert environment(on, "--set=push.nodes={system-*,db-1}")["SKVALLER_PUSH_NODES"] == "system-*,db-1"
    for flags, value in (([], None), ([on], "true"), ([on, f'--set-json=podAnnotations={{"{key}":"false"}}'], "false")):
        pod = objects(*flags)["DaemonSet"]["spec"]["template"]
        assert pod["metadata"].get("annotations", {}).get(key) == value
