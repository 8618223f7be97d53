"""The tutorial's values, rendered. `cluster/test_tutorial.py` follows the page on a real Kubernetes."""

import pytest

from tests.k8s.chart_objects import VALUES_FILES, kubernetes_validate, rendered, yaml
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
    variables = agent_variables(tmp_path, pasted_values(platform, IMAGE), is_validated=platform == "eks")
    assert variables["SKVALLER_PREFETCH_COPIES"] == "2"
    assert not {"KUBERNETES_SERVICE_HOST", "SKVALLER_PREFETCH_PROVIDER", "SKVALLER_REGISTRY_AUTH_FILE"} & {*variables}


def test_the_first_values_alone_give_a_mirror(tmp_path):
    text = pasted_values("eks", IMAGE)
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
    values = with_additions(pasted_values("eks", IMAGE), "https://api.test", addition)
    variables = agent_variables(tmp_path, yaml.safe_dump(values))
    assert variables[variable]
    assert variables["SKVALLER_PREFETCH_COPIES"] == "2"


def test_the_login_for_spare_copies_is_added_to_no_pull(tmp_path):
    values = with_additions(pasted_values("eks", IMAGE), "", PULL_SECRET_VALUES)
    variables = agent_variables(tmp_path, yaml.safe_dump(values))
    assert not {"SKVALLER_REGISTRY_AUTH_FILE", "SKVALLER_CACHE_AUTH_FILE"} & {*variables}
    [settings] = rendered(f"--values={tmp_path}/values.yaml")["ConfigMap", "skvaller-config"]["data"].values()
    assert "prefetch_auth_file" in settings
