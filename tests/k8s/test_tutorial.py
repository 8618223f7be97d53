"""The tutorial's values, rendered. `cluster/test_tutorial.py` follows the page on a real Kubernetes."""

import re
from pathlib import Path

import pytest

from mirror.config.runtimes.containerd_config import effective, load
from tests.k8s.chart_objects import VALUES_FILES, kubernetes_validate, rendered, yaml
from tests.k8s.cluster.cluster import TUTORIAL, code_block
from tests.k8s.tools import KUBE_VERSION
from tests.k8s.tutorial import AUTOSCALER_VALUES, PROVIDER_VALUES, PULL_SECRET_VALUES, pasted_values, with_additions

IMAGE = "registry.test/agent:1234567"

pytestmark = pytest.mark.timeout(1800)  # the first test that needs helm may have to build it


def agent_variables(directory, text, *, is_validated=True):
    (directory / "values.yaml").write_text(text)
    parts = rendered(f"--values={directory}/values.yaml", "--set=networkPolicy.enabled=true")
    assert (("NetworkPolicy", "skvaller-workloads") in parts) == ("workloads" in text)
    for part in parts.values() if is_validated else ():
        kubernetes_validate.validate(part, KUBE_VERSION.rpartition(".")[0], strict=True)
    agent = parts["DaemonSet", "skvaller"]["spec"]["template"]["spec"]["containers"][0]
    assert agent["image"] == IMAGE
    return {each["name"]: each.get("value") for each in agent["env"]}


@pytest.mark.parametrize("platform", ["", *(file.stem for file in VALUES_FILES)])
def test_the_pasted_values_ask_for_spare_copies_and_need_nothing_else(tmp_path, platform):
    text = pasted_values(platform, IMAGE, has_provider=False)
    variables = agent_variables(tmp_path, text, is_validated=platform == "eks")
    assert variables["SKVALLER_PREFETCH_COPIES"] == "2"
    assert not {"KUBERNETES_SERVICE_HOST", "SKVALLER_PREFETCH_PROVIDER", "SKVALLER_REGISTRY_AUTH_FILE"} & {*variables}


@pytest.mark.parametrize("platform", ["eks", "bottlerocket", "gke"])
def test_the_pasted_values_use_the_cloud_identity_and_add_no_credentials_to_a_pull(tmp_path, platform):
    text = pasted_values(platform, IMAGE, has_provider=True)
    variables = agent_variables(tmp_path, text, is_validated=platform == "eks")
    assert variables["SKVALLER_PREFETCH_PROVIDER"]
    assert not {"SKVALLER_REGISTRY_AUTH_FILE", "SKVALLER_CACHE_AUTH_FILE"} & {*variables}


@pytest.mark.parametrize("version", [(1, 6), (1, 7), (2, 0), (2, 1)], ids=str)
def test_the_lines_for_an_older_containerd_make_it_read_hosts_files(tmp_path, version):
    file = tmp_path / "config.toml"
    file.write_text("version = 2\n" + code_block(TUTORIAL, "Prepare the nodes", 0))
    assert effective(load(file, version), version).config_path == (Path("/etc/containerd/certs.d"),)


def test_the_log_lines_are_those_that_the_tutorial_for_machines_takes_from_a_real_run():
    shown = code_block(TUTORIAL, "See one node pull from another", 1)
    recorded = code_block("getting-started/machines.md", "See one machine pull from another", 0)
    varying = re.compile(r"[0-9a-f]{12,}|[0-9.]+")
    assert varying.sub("", shown) in varying.sub("", recorded)


def test_the_first_values_alone_give_a_mirror(tmp_path):
    text = pasted_values("eks", IMAGE, has_provider=False)
    assert (
        agent_variables(tmp_path, text[: text.index("# These values prepare")]).get("SKVALLER_PREFETCH_COPIES") != "2"
    )


@pytest.mark.parametrize(
    ("addition", "variable"),
    [
        (PROVIDER_VALUES, "SKVALLER_PREFETCH_PROVIDER"),
        (AUTOSCALER_VALUES, "KUBERNETES_SERVICE_HOST"),
    ],
    ids=["provider", "autoscaler"],
)
def test_each_addition_works_without_the_others(tmp_path, addition, variable):
    values = with_additions(pasted_values("eks", IMAGE, has_provider=False), "https://api.test", addition)
    variables = agent_variables(tmp_path, yaml.safe_dump(values))
    assert variables[variable]
    assert variables["SKVALLER_PREFETCH_COPIES"] == "2"


def test_the_login_for_spare_copies_is_added_to_no_pull(tmp_path):
    values = with_additions(pasted_values("eks", IMAGE, has_provider=False), "", PULL_SECRET_VALUES)
    variables = agent_variables(tmp_path, yaml.safe_dump(values))
    assert not {"SKVALLER_REGISTRY_AUTH_FILE", "SKVALLER_CACHE_AUTH_FILE"} & {*variables}
    [settings] = rendered(f"--values={tmp_path}/values.yaml")["ConfigMap", "skvaller-config"]["data"].values()
    assert "prefetch_auth_file" in settings
