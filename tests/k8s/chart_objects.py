"""Renders the chart, and picks objects, containers and mounts from the result."""

from pathlib import Path
from typing import Any, Final

from tests.k8s.tools import CHART, ROOT, render
from tests.lab.requirements import require_module

yaml: Any = require_module("yaml")
kubernetes_validate: Any = require_module("kubernetes_validate")
VALUES_FILES: Final = sorted((ROOT / "k8s" / "values").glob("*.yaml"))
EVERYTHING: Final = (
    "--set=zone=north,caConfigMap=authorities,priorityClassName=,podMonitor.enabled=true,podLabels.team=a",
    "--set=registries[0].name=registry.corp,registries[0].url=https://10.1.2.3,registries[0].caFile=ca.pem",
    "--set=registries[1].name=docker.io,registries[1].url=https://cache.example.com",
    "--set=seLinuxOptions.type=spc_t,imagePullSecrets[0]=pull,podAnnotations.note=x,maxUnavailable=10%",
    "--set=registryPorts[0]=docker.io=29996,registryPorts[1]=registry.corp:5000=29997",
    "--set=hosts.registries[0]=docker.io,hosts.registries[1]=registry.corp=https://10.1.2.3",
    "--set=hosts.onlyNamed=true,hosts.mode=append,peerTlsSecret=certificates",
    "--set=extraEnv[0].name=HTTPS_PROXY,extraEnv[0].value=http://proxy:3128",
    "--set=seeding.lease=true,startupTaint=startup-taint.cluster-autoscaler.kubernetes.io/skvaller",
    "--set=commonLabels.team=platform,fullnameOverride=mirror,networkPolicy.enabled=true,address=10.0.0.9",
    f"--set=image.digest=sha256:{'0' * 64},layoutBytesMax=1G,securityContextConstraints=privileged",
    "--set=networkPolicy.from[0].ipBlock.cidr=10.0.0.0/8",
    "--set=podMonitor.relabelings[0].targetLabel=cluster,podMonitor.relabelings[0].replacement=one",
    "--set=podMonitor.metricRelabelings[0].action=drop,podMonitor.metricRelabelings[0].regex=python_.*",
    "--set=prometheusRule.enabled=true,dashboards.enabled=true",
)
"""Sets every value that is off or empty by default."""


class OneOfEachKey(yaml.SafeLoader):  # type: ignore[misc]
    """Refuses a mapping that has a key twice, as kustomize and others do."""

    def construct_mapping(self, node: Any, deep: bool = False) -> Any:
        """Fail on a duplicate key."""
        keys = [self.construct_object(key) for key, _ in node.value]
        assert len(set(keys)) == len(keys), f"twice in one mapping: {keys}"
        return super().construct_mapping(node, deep)


def objects(*arguments: str | Path) -> dict[str, Any]:
    """The rendered objects by their kind, of which there is one each. A second ConfigMap goes by its name."""
    rendered = [part for part in yaml.safe_load_all(render("--no-hooks", *arguments)) if part]
    by_kind = {}
    for part in rendered:
        is_second = part["kind"] == "ConfigMap" and "ConfigMap" in by_kind
        by_kind[part["metadata"]["name"] if is_second else part["kind"]] = part
    assert len(by_kind) == len(rendered)
    return by_kind


def container(name: str, *arguments: str | Path) -> dict[str, Any]:
    """A container of the rendered DaemonSet."""
    pod = objects(*arguments)["DaemonSet"]["spec"]["template"]["spec"]
    found: dict[str, Any] = next(part for part in pod["containers"] if part["name"] == name)
    return found


def environment(*arguments: str | Path) -> dict[str, str]:
    """The agent's environment, as far as it is given as text."""
    return {entry["name"]: entry["value"] for entry in container("agent", *arguments)["env"] if "value" in entry}


def umbrella(directory: Path) -> Path:
    """A chart that has this one as a dependency."""
    chart = directory / "platform"
    (chart / "charts").mkdir(parents=True)
    (chart / "charts" / "skvaller").symlink_to(CHART)
    dependency = {"name": "skvaller", "version": "*", "condition": "skvaller.enabled"}
    about = {"apiVersion": "v2", "name": "platform", "version": "1.0.0", "dependencies": [dependency]}
    (chart / "Chart.yaml").write_text(yaml.safe_dump(about))
    return chart


def tokens(*arguments: str) -> set[str]:
    """The containers that have the service account's token."""
    containers = objects(*arguments)["DaemonSet"]["spec"]["template"]["spec"]["containers"]
    return {part["name"] for part in containers if "token" in {mount["name"] for mount in part["volumeMounts"]}}


def rendered(*arguments: str) -> dict:
    return {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(render(*arguments)) if each}


def node_paths(*arguments: str) -> dict[str, str]:
    """The node's path for each read-only mount of the agent."""
    pod = objects(*arguments)["DaemonSet"]["spec"]["template"]["spec"]
    paths = {each["name"]: each["hostPath"]["path"] for each in pod["volumes"] if "hostPath" in each}
    mounts = [each for each in pod["containers"][0]["volumeMounts"] if each.get("readOnly")]
    return {each["mountPath"]: paths[each["name"]] for each in mounts if each["name"] in paths}
