"""What the value `prefetch.workloads` adds to the chart, and the tutorial's values."""

import pytest

from mirror.cli import make_parser
from mirror.prefetch.cover.workload_images import RESOURCES
from mirror.prefetch.cover.workload_list import FILE_NAME
from tests.k8s.chart_objects import kubernetes_validate, rendered
from tests.k8s.tools import KUBE_VERSION, ROOT

ON, NAME = "--set=prefetch.workloads=true", "skvaller-workloads"

pytestmark = pytest.mark.timeout(1800)  # the first test that needs helm may have to build it


def test_only_the_jobs_account_gets_permissions_and_only_with_the_value():
    before, after = rendered(), rendered(ON)
    assert not any(kind.startswith("Cluster") for kind, _ in before)
    assert [key for key in before if before[key] != after[key]] == [("DaemonSet", "skvaller")]
    added = {kind: after[kind, name] for kind, name in after.keys() - before.keys()}
    assert added.keys() == {"Deployment", "ServiceAccount", "Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding"}
    assert {each["name"] for kind in ("RoleBinding", "ClusterRoleBinding") for each in added[kind]["subjects"]} == {
        NAME
    }
    allowed = {(name, *rule["verbs"]) for rule in added["ClusterRole"]["rules"] for name in rule["resources"]}
    assert allowed == {(each.name, "list") for each in RESOURCES}
    assert all(rule["resourceNames"] == [NAME] for rule in added["Role"]["rules"])


def test_agents_read_the_file_that_the_job_writes_and_start_without_it():
    parts = rendered(ON)
    job, agent = (parts[key]["spec"]["template"]["spec"] for key in (("Deployment", NAME), ("DaemonSet", "skvaller")))
    assert job.keys().isdisjoint({"volumes", "hostNetwork"})
    assert make_parser().parse_args(job["containers"][0]["args"]).name == job["serviceAccountName"] == NAME
    assert {"name": "workloads", "configMap": {"name": NAME, "optional": True}} in agent["volumes"]
    container = agent["containers"][0]
    [mount] = [each for each in container["volumeMounts"] if each["name"] == "workloads"]
    assert {"name": "SKVALLER_PREFETCH_WORKLOADS_FILE", "value": f"{mount['mountPath']}/{FILE_NAME}"} in container[
        "env"
    ]


@pytest.mark.parametrize("end", ["# These values prepare", "# These two", "```"])
def test_the_tutorials_values_work_without_their_later_parts(tmp_path, end):
    text = (ROOT / "docs/getting-started/kubernetes.md").read_text().partition("```yaml")[2]
    (tmp_path / "values.yaml").write_text(text[: text.index(end)])
    parts = rendered(f"--values={tmp_path}/values.yaml", "--set=networkPolicy.enabled=true")
    assert (("NetworkPolicy", NAME) in parts) == ("prepare" not in end)
    for part in parts.values():
        kubernetes_validate.validate(part, KUBE_VERSION.rpartition(".")[0], strict=True)
