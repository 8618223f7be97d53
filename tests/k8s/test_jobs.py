"""The chart's job agents."""

import tomllib
from typing import Any, Final

import pytest

from mirror.config.settings.settings import load
from mirror.core.options import read_size
from tests.k8s.chart_objects import EVERYTHING, OneOfEachKey, kubernetes_validate, objects, yaml
from tests.k8s.tools import CHART, KUBE_VERSION, ROOT, helm, render

ON: Final = "--set=jobs.enabled=true"
LOGIN: Final = "--set=jobs.pullSecret=hub"
PUSH: Final = "--set=push.enabled=true,jobs.pushNamespaces={ci,release}"


def jobs(*arguments: str) -> dict[str, Any]:
    """The job agents' objects by their kind."""
    return {
        each["kind"]: each for each in yaml.load_all(render(ON, "-s=templates/jobs.yaml", *arguments), OneOfEachKey)
    }


@pytest.mark.parametrize("arguments", [(), (*EVERYTHING, PUSH, LOGIN)], ids=["defaults", "everything"])
def test_job_agents_are_ordinary_pods_without_access_to_their_node(arguments: tuple[str, ...]) -> None:
    parts = jobs(*arguments)
    for part in parts.values():
        kubernetes_validate.validate(part, KUBE_VERSION.rpartition(".")[0], strict=True)
    template = parts["Deployment"]["spec"]["template"]
    pod = template["spec"]
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert not any(word in str(pod) for word in ("hostNetwork", "hostPath", "hostPort", "hostIP", "CONTAINERD"))
    mounts = {mount["name"] for each in pod["initContainers"] + pod["containers"] for mount in each["volumeMounts"]}
    assert mounts == {volume["name"] for volume in pod["volumes"]}
    labels = template["metadata"]["labels"].items()
    assert parts["Service"]["spec"]["selector"].items() <= labels
    assert not objects(*arguments)["DaemonSet"]["spec"]["selector"]["matchLabels"].items() <= labels


@pytest.mark.parametrize("value", ["lowPorts=true", "platform=gke", "platform=openshift"])
def test_job_agents_get_no_low_ports_because_they_may_not_bind_them(value: str) -> None:
    assert "SKVALLER_LOW_PORTS" in str(objects(f"--set={value}")["DaemonSet"])
    assert "SKVALLER_LOW_PORTS" not in str(jobs(f"--set={value}")["Deployment"])


def test_their_environment_makes_a_job_agent_whose_limits_fit_its_volume() -> None:
    more = "--set=extraEnv[0].name=HTTPS_PROXY,extraEnv[0].value=http://proxy,jobs.diskGigabytes=3"
    parts = jobs(PUSH, more)
    pod = parts["Deployment"]["spec"]["template"]["spec"]
    [agent] = pod["containers"]
    given = {entry["name"]: entry.get("value", "") for entry in agent["env"]}
    assert (len(given), given["HTTPS_PROXY"]) == (len(agent["env"]), "http://proxy")
    settings = load({}, given, None)
    assert (settings.job_registries, settings.push) == (("docker.io",), True)
    ports = {each["name"]: each["port"] for each in parts["Service"]["spec"]["ports"]}
    assert ports == {"mirror": settings.job_mirror_port, "push": settings.job_push_port}
    assert ports.items() <= {each["name"]: each["containerPort"] for each in agent["ports"]}.items()
    assert pod["volumes"][0] == {"name": "state", "emptyDir": {"sizeLimit": "3G"}}
    assert settings.layout_bytes_max + settings.spool_bytes_max + settings.push_bytes_max < 3 * 10**9
    assert {str(each.parent) for each in (settings.layout_dir, settings.spool_dir, settings.push_dir)} == {
        agent["volumeMounts"][0]["mountPath"]
    }


def test_both_fit_a_default_eks_node_and_do_not_block_the_autoscaler() -> None:
    deployment = jobs()["Deployment"]["spec"]
    request = deployment["template"]["spec"]["containers"][0]["resources"]["requests"]["ephemeral-storage"]
    assert deployment["replicas"] * read_size(request) < 18 * 10**9
    assert deployment["template"]["metadata"]["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict"] == "true"


def test_the_pull_secret_becomes_their_login() -> None:
    pod = jobs(LOGIN)["Deployment"]["spec"]["template"]["spec"]
    [agent] = pod["containers"]
    [volume] = [each["name"] for each in pod["volumes"] if each.get("secret", {}).get("secretName") == "hub"]
    [mount] = [each["mountPath"] for each in agent["volumeMounts"] if each["name"] == volume]
    settings = load({}, {entry["name"]: entry.get("value", "") for entry in agent["env"]}, None)
    assert str(settings.job_auth_file) == f"{mount}/.dockerconfigjson"


def test_only_the_named_namespaces_reach_the_push_port() -> None:
    def push_rules(*arguments: str) -> list[Any]:
        rules = jobs(*arguments)["NetworkPolicy"]["spec"]["ingress"]
        return [rule["from"] for rule in rules if "push" in {each["port"] for each in rule["ports"]}]

    assert push_rules("--set=push.enabled=true") == []
    [[source]] = push_rules(PUSH)
    assert source["namespaceSelector"]["matchExpressions"][0]["values"] == ["ci", "release"]


def test_helm_prints_the_buildkit_configuration_of_the_manual() -> None:
    notes = helm("install", "skvaller", CHART, "--namespace=skvaller", "--dry-run=client", ON, PUSH, major=4)
    printed = notes.partition("buildkitd.toml:")[2].partition("Jobs can push")[0]
    documented = (ROOT / "docs" / "guides" / "ci-jobs.md").read_text().partition("```toml")[2].partition("```")[0]
    assert tomllib.loads(printed) == tomllib.loads(documented) != {}
