"""What the value `prefetch.workloads` adds to the chart."""

import pytest

from mirror.cli import make_parser
from mirror.prefetch.cover.workload_images import RESOURCES
from mirror.prefetch.cover.workload_list import FILE_NAME
from tests.k8s.chart_objects import rendered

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


def test_the_secrets_names_let_only_the_job_list_them_and_put_it_beside_an_agent():
    before, after = rendered(ON), rendered("--set=prefetch.workloadSecrets={regcred,vendor},ports.client=990")
    assert before.keys() == after.keys()
    roles = [key for key in before if "Role" in key[0] and before[key] != after[key]]
    assert roles == [("ClusterRole", f"skvaller-{NAME}")]
    assert after[roles[0]]["rules"][-2:] == [
        {"apiGroups": [""], "resources": ["pods", "serviceaccounts"], "verbs": ["list"]},
        {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["regcred", "vendor"], "verbs": ["list"]},
    ]
    job = after["Deployment", NAME]["spec"]["template"]["spec"]
    options = make_parser().parse_args(job["containers"][0]["args"])
    assert (options.secret, options.agent_port, job["hostNetwork"]) == (["regcred", "vendor"], 990, True)
    assert "volumes" not in job
    [term] = job["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["labelSelector"] == after["DaemonSet", "skvaller"]["spec"]["selector"]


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
