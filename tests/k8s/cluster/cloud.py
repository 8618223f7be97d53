"""A cluster that imitates EKS: its node groups, the tutorial on it, and workloads that outlive their nodes."""

import asyncio
import json
import os
import shutil
import time
from contextlib import suppress

import pytest

from mirror.version import installed_version
from tests.k8s.chart_objects import yaml
from tests.k8s.cluster.build import kubernetes
from tests.k8s.cluster.cluster import START_S_MAX, TUTORIAL, code_block
from tests.k8s.cluster.control_plane import API_PORT
from tests.k8s.cluster.nodes import SLEEP, ZONE
from tests.k8s.tools import ROOT, helm_program
from tests.k8s.tutorial import AUTOSCALER_VALUES, PULL_SECRET, PULL_SECRET_VALUES, with_additions
from tests.lab.credential_provider import CredentialProvider
from tests.lab.process import CommandError, run
from tests.waiting import until

ECR = "000000000000.dkr.ecr.test-1.amazonaws.com"
IMPATIENT = {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "tolerationSeconds": 1}
LASTING = {"skvaller": "lasting"}
PROVIDERS, PROVIDER = "/etc/eks/image-credential-provider", "ecr-credential-provider"
COPIES_S_MAX = 480
"""Less than the ten minutes after which a failed copy is retried."""


async def follow_tutorial(cluster, company, directory, **more_values):
    """Fill in the tutorial's values with the guides' additions, run its commands, and return what the check prints."""
    url = f"https://{cluster.plane.address}:{API_PORT}"
    additions = PULL_SECRET_VALUES, AUTOSCALER_VALUES
    values = (
        with_additions(code_block(TUTORIAL, "Install", 0).replace("regcred", "company"), url, *additions) | more_values
    )
    del values["image"]  # the packaged chart names its own
    (directory / "values.yaml").write_text(yaml.safe_dump(values))
    await unpack_released_chart(f"{cluster.registry.name}/skvaller", directory / "k8s")
    await cluster.plane.kubectl("apply", "--filename", directory / "k8s" / "namespace.yaml")  # for the Secret
    await give_login(cluster, company, directory)
    return await install_and_check(cluster, directory)


async def install_and_check(cluster, directory):
    """Run the tutorial's commands that apply `values.yaml`, and return what its outage check prints."""
    await cluster.follow(TUTORIAL, "Install", directory, block=1)
    return await cluster.follow(TUTORIAL, "Run the outage check", directory)


async def give_login(cluster, company, directory):
    """Create the agents' own pull secret, as the manual says."""
    (directory / "config.json").write_text(code_block(*PULL_SECRET, 0).replace("registry.corp", company.name))
    await cluster.follow(*PULL_SECRET, directory, block=1)


async def unpack_released_chart(image, directory):
    """Package the chart as a release does, and put it where the tutorial expects the clone's."""
    version, path = installed_version(), f"{helm_program().parent}:{os.environ['PATH']}"
    await run(ROOT / "k8s" / "package-chart", version, image, directory, environment={"PATH": path})
    await run("tar", "-xf", directory / f"skvaller-{version}.tgz", "-C", directory)
    (directory / "skvaller").rename(directory / "chart")
    shutil.copy(ROOT / "k8s" / "namespace.yaml", directory)


async def create_pull_secret(plane, company):
    login = (f"--docker-username={company.login.username}", f"--docker-password={company.login.password}")
    await plane.kubectl("create", "secret", "docker-registry", "company", f"--docker-server={company.name}", *login)


async def label_late(cluster, node):
    """Give a node its zone only once its agent runs, and wait until the first node's agent knows that zone."""

    async def are_running():
        agents = await cluster.agents()
        return all(agents.get(each.name, {}).get("status", {}).get("phase") == "Running" for each in cluster.nodes)

    async def is_known():
        with suppress(CommandError):  # the agent may not listen yet
            return f"zone-{node.name}" in await cluster.command(cluster.nodes[0], "members")

    await until(slowly(are_running), START_S_MAX)
    await cluster.plane.kubectl("label", "node", node.name, f"{ZONE}=zone-{node.name}")
    await until(slowly(is_known), START_S_MAX)


async def replace_worker(cluster, provider, proxy, *images, taint=""):
    """Let the worker die, and wait until a new one runs these images. It has no network before `proxy` runs."""
    dead = cluster.nodes.pop()
    await dead.power_off()
    fresh = await boot_cloud_node(cluster, provider, "workers")
    await fresh.join(kubernetes() / "kubelet", cluster.plane.address, taint)
    cluster.nodes.append(fresh)
    await label_late(cluster, fresh)
    await until_running(cluster.plane, fresh, proxy)
    await fresh.start_network()
    await until_running(cluster.plane, fresh, *images)
    await cluster.plane.kubectl("delete", "node", dead.name)
    return fresh


def create_provider(ecr, directory):
    """A credential provider that knows the registry's password, with the kubelet's configuration beside it."""
    provider = CredentialProvider(directory, {ecr.name: (ecr.login.username, ecr.login.password)}, PROVIDER)
    provider.path.with_name("config.json").write_text(json.dumps(provider.kubelet_config()))
    return provider


async def boot_cloud_node(cluster, provider, group):
    """A machine of a node group. It discards layers, has no zone yet, and its kubelet will use the provider."""
    node = await cluster.boot_node(discards_layers=True, has_pod_network=True)
    node.labels = {"eks.amazonaws.com/nodegroup": group} | (LASTING if group.startswith("system") else {})
    await node.inside("mount", "--mkdir", "--bind", provider.path.parent, PROVIDERS)
    node.kubelet_flags += [
        f"--image-credential-provider-bin-dir={PROVIDERS}",
        f"--image-credential-provider-config={PROVIDERS}/config.json",
    ]
    return node


async def create(plane, kind, name, image, toleration, nodes=None, **spec):
    """Create a DaemonSet or a Deployment. `nodes` is its node selector."""
    pod = sleeping_pod(image, toleration) | {"nodeSelector": nodes}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec |= {"selector": {"matchLabels": {"app": name}}, "template": template}
    await plane.create({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})


async def create_cronjob(plane, name, image):
    """Create a CronJob that is due in about twelve hours."""
    template = {"spec": sleeping_pod(image, IMPATIENT) | {"restartPolicy": "Never"}}
    schedule = f"0 {(time.localtime().tm_hour + 12) % 24} * * *"
    spec = {"schedule": schedule, "jobTemplate": {"spec": {"template": template}}}
    await plane.create({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": name}, "spec": spec})


def sleeping_pod(image, toleration, seconds="infinity"):
    containers = [{"name": "main", "image": image.name, "command": [str(SLEEP), seconds]}]
    pod = {"hostNetwork": True, "terminationGracePeriodSeconds": 1, "tolerations": [toleration]}
    if "/team/" in image.name:
        pod["imagePullSecrets"] = [{"name": "company"}]
    return pod | {"containers": containers}


async def until_running(plane, node, *images):
    """Wait until containers on a node run these images, with the digests that the registry has for them."""

    async def are_running():
        pods = (await plane.get("pods", namespace="default"))["items"]
        here = [pod["status"] for pod in pods if pod["spec"].get("nodeName") == node.name]
        running = {each["imageID"] for pod in here for each in pod.get("containerStatuses", ()) if each["ready"]}
        return running >= {each.pinned for each in images}

    try:
        await until(slowly(are_running), START_S_MAX)
    except TimeoutError:
        pytest.fail(await plane.kubectl("get", "events", "--all-namespaces", "--field-selector=type=Warning"))


async def until_copied(node, *images):
    """Wait until a node holds all objects of these images."""
    objects = set().union(*(each.objects() for each in images))
    await until(slowly(lambda: asyncio.to_thread(lambda: objects <= node.node.content())), COPIES_S_MAX)


def slowly(condition):
    """Add a pause to each poll of a condition that takes minutes, which leaves the CPU to the cluster."""

    async def poll():
        await asyncio.sleep(2)
        return await condition()

    return poll
