"""The value `platform`, and which of its node's files the agent sees."""

import re
from pathlib import Path

import pytest

from mirror.config.settings.settings import load
from tests.k8s.chart_objects import VALUES_FILES, container, environment, node_paths, umbrella
from tests.k8s.tools import CHART, HELM_VERSIONS, KUBE_VERSION, default_values, helm, render

RELEASE = ("--namespace=skvaller", f"--kube-version={KUBE_VERSION}")

pytestmark = pytest.mark.timeout(1800)  # the first test that needs helm may have to build it


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("package")
    helm("package", CHART, "--destination", directory)
    return next(directory.iterdir())


@pytest.mark.parametrize("file", VALUES_FILES, ids=lambda file: file.stem)
def test_a_platform_of_the_packaged_chart_equals_its_values_file(package: Path, file: Path) -> None:
    push = "--set=push.enabled=true"
    rendered = helm("template", "skvaller", package, *RELEASE, push, f"--set=platform={file.stem}")
    # Only the value of a platform gives way to the kubelet's thresholds.
    assert re.sub(" *- name: CHART_PLATFORM_FREE_MIN\n.*\n", "", rendered) == render(push, f"--values={file}")


@pytest.mark.parametrize(("own", "guess"), [("", "12%"), ("12%", None)])
def test_the_agent_learns_whether_the_platform_or_the_user_chose_the_free_space(own, guess):
    variables = environment(f"--set=platform=gke,readNode=true,diskFreeMin={own}")
    assert (variables["SKVALLER_DISK_FREE_MIN"], variables.get("CHART_PLATFORM_FREE_MIN")) == ("12%", guess)


@pytest.mark.parametrize(
    ("values", "restores_hosts"),
    [("eks", True), ("eks,hosts.enabled=false", False), ("bottlerocket,prefetch.copies=2", False)],
)
def test_an_uninstall_releases_the_pins_and_touches_only_the_charts_own_hosts_files(values, restores_hosts):
    hook = render(f"--set=platform={values}", "--show-only=templates/cleanup.yaml")
    assert "--release-pins 'k8s.io'" in hook
    assert ("/etc/containerd" in hook) == ("DAC_OVERRIDE" in hook) == restores_hosts


@pytest.mark.parametrize("major", HELM_VERSIONS)
@pytest.mark.parametrize("platform", ["gke", "openshift"])
def test_the_users_values_win_even_if_they_equal_the_charts_defaults(tmp_path: Path, platform: str, major: int) -> None:
    (tmp_path / "own.yaml").write_text(default_values())
    not_empty = "seLinuxOptions.type=own_t,diskFreeMin=5G,hosts.certsDir=/own/certs.d"
    not_empty += ",registryPorts[0]=own.test=29980"
    words = ("template", "skvaller", CHART, *RELEASE, f"--set={not_empty}")
    assert helm(*words, f"--values={tmp_path}/own.yaml", f"--set=platform={platform}", major=major) == helm(
        *words, major=major
    )


def test_an_empty_value_may_be_written_as_null() -> None:
    assert (
        render("--set=diskFreeMin=null,registryPorts=null,hosts.certsDir=null,securityContextConstraints=null")
        == render()
    )


def test_a_parent_chart_can_select_the_platform(tmp_path: Path) -> None:
    assert "path: /run/k0s\n" in helm("template", "all", umbrella(tmp_path), *RELEASE, "--set=skvaller.platform=k0s")


@pytest.mark.parametrize("platform", [file.stem for file in VALUES_FILES])
def test_the_agent_sees_the_runtimes_mirrors_and_cas_on_every_platform(platform: str) -> None:
    flag = f"--set=platform={platform}"
    paths, variables = node_paths(flag), environment(flag)
    mirrors = "/etc/containers" if platform == "openshift" else variables["SKVALLER_REGISTRIES_DIR"]
    for needed in (*mirrors.split(":"), "/etc/pki/ca-trust/extracted/pem"):
        assert any(Path(needed).is_relative_to(path) and paths[path] == path for path in paths), needed
    assert "/etc/ssl/certs" in map(paths.get, variables["SSL_CERT_DIR"].split(":"))


@pytest.mark.parametrize(
    ("values", "replaced"),
    [
        ("platform=bottlerocket", "/etc/containerd/certs.d"),
        ("platform=gke", "/etc/containerd/hosts.d"),
        ("platform=microk8s", "/var/snap/microk8s/current"),
        ("hosts.enabled=false", "/etc/containerd/certs.d"),
    ],
)
def test_a_directory_that_the_platform_replaces_is_seen_through_its_parent(values: str, replaced: str) -> None:
    paths = node_paths(f"--set={values}")
    assert str(Path(replaced).parent) in paths
    assert not [path for path in paths if path.startswith(replaced)]


@pytest.mark.parametrize("values", ["hosts.certsDir=/etc/cri/conf.d/hosts", "hosts.enabled=false"])
def test_the_kubelet_has_to_create_nothing_in_the_read_only_etc_of_talos(values: str) -> None:
    mounted = {path for path in node_paths(f"--set={values}").values() if path.startswith("/etc")}
    assert mounted <= {"/etc/ssl/certs", "/etc/pki", "/etc/containerd", "/etc/cri/conf.d/hosts", "/etc/hosts"}


def test_the_nodes_directories_give_way_to_the_users_mounts_and_its_cas_can_be_left_out() -> None:
    own = "--set=extraVolumeMounts[0].name=own,extraVolumeMounts[0].mountPath=/etc/containerd/certs.d"
    paths = node_paths("--set=hosts.enabled=false,trustNodeCas=false", own)
    assert [path for path in paths.values() if path.startswith("/etc")] == ["/etc/hosts"]


def test_the_agent_resolves_names_with_the_nodes_own_hosts_file_unless_the_user_mounts_another() -> None:
    """The kubelet gives a container a copy from the time of its start, unless the container mounts this path."""
    assert node_paths()["/etc/hosts"] == "/etc/hosts"
    assert "/etc/hosts" not in node_paths(
        "--set=extraVolumeMounts[0].name=own,extraVolumeMounts[0].mountPath=/etc/hosts"
    )


@pytest.mark.parametrize("platform", ["gke", "bottlerocket", "openshift"])
def test_an_entry_from_the_notes_has_a_port_below_1024_that_the_agent_serves_by_default(platform: str) -> None:
    flags = f"--set=platform={platform}", "--set=push.enabled=true"
    notes = helm("install", "skvaller", CHART, "--dry-run=client", *flags, major=4).partition("NOTES:")[2]
    named = set(map(int, re.findall(r"127\.0\.0\.1:(\d+)", notes)))
    settings = load({}, {name: value for name, value in environment(*flags).items() if "PORT" in name}, None)
    assert named == set(settings.served_low_ports.values())
    assert settings.served_low_ports[29990] == 990, "existing entries and port-forwards keep working"
    assert container("agent", *flags)["securityContext"]["capabilities"]["add"] == ["NET_BIND_SERVICE"]
