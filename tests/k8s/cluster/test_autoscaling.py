"""The tutorial and the guide "New nodes", on nodes that imitate EKS. All registries' names lead to the lab."""

import asyncio
import json
import os
import re
import shutil
import time
from contextlib import suppress
from dataclasses import replace

import pytest

from mirror.version import installed_version
from tests.k8s.cluster.build import kubernetes
from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX, TAINT, TUTORIAL, code_block
from tests.k8s.cluster.control_plane import API_PORT
from tests.k8s.cluster.nodes import SLEEP, ZONE, publish_runnable
from tests.k8s.test_chart import yaml
from tests.k8s.tools import CHART, ROOT, helm_program
from tests.lab import Login
from tests.lab.credential_provider import CredentialProvider
from tests.lab.images import HERE
from tests.lab.lab import FIRST_PORT
from tests.lab.process import CommandError, run
from tests.waiting import until

IMPATIENT = {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "tolerationSeconds": 1}
LASTING = {"skvaller": "lasting"}
ECR = "000000000000.dkr.ecr.test-1.amazonaws.com"
LOGIN = "Give the agents a login"
PROVIDERS, PROVIDER = "/etc/eks/image-credential-provider", "ecr-credential-provider"
COPIES_S_MAX = 480
"""Less than the ten minutes after which a failed copy is retried."""

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_after_the_tutorial_a_new_node_runs_a_rollback_and_a_cronjob_while_the_registry_and_the_provider_fail(
    lab, start_cluster, tmp_path
):
    cluster = await start_cluster(0, as_installed=False)
    plane, ecr = cluster.plane, await lab.add_registry(ECR, Login("AWS", "short-lived", "basic"))
    provider = CredentialProvider(tmp_path / "provider", {ECR: ("AWS", "short-lived")}, PROVIDER)
    provider.path.with_name("config.json").write_text(json.dumps(provider.kubelet_config()))
    proxy, idle, old, new, nightly = [
        await publish_runnable(ecr, name, [MEGABYTE], tmp_path / name.replace(":", "-"))
        for name in ("kube-proxy:1", "idle:1", "web:1", "web:2", "nightly:1")
    ]
    # Like a real registry, this one answers at its name. Another host would be a cache, which needs its own login.
    company = await lab.add_registry(f"{lab.gateway}:{FIRST_PORT + 4}", Login("USER", "TOKEN"))
    assert company.name == company.address
    shop, report, next_report = [
        await publish_runnable(company, f"team/{name}", [MEGABYTE], tmp_path / name.replace(":", "-"))
        for name in ("shop:1", "report:1", "report:2")
    ]

    # The workloads run before the chart is installed, and never on the lasting node. The cluster has no DNS.
    lasting, worker = [await boot_cloud_node(cluster, provider, group) for group in ("system", "workers")]
    await cluster.join([lasting], "CriticalAddonsOnly")
    await cluster.join([worker])
    await create(plane, "DaemonSet", "kube-proxy", proxy, {"operator": "Exists"})
    await create(plane, "Deployment", "web", old, IMPATIENT)
    await create(plane, "Deployment", "idle", idle, IMPATIENT, replicas=0)
    await create_company_workloads(lab, plane, company, shop, report, tmp_path)
    for node, images in {lasting: [proxy], worker: [proxy, old, shop]}.items():
        await until_running(plane, node, *images)
        await node.node.collect_garbage()
        assert all(node.node.content().isdisjoint(each.layers()) for each in images)

    check, *_ = await asyncio.gather(
        follow_tutorial(cluster, company, tmp_path), *(label_late(cluster, each) for each in cluster.nodes)
    )
    assert "6 of 6 running and listed images" in check
    assert all(f"/team/{unchecked}" in check for unchecked in ("shop:typo", "sensor:1", "migrate:1")), check
    assert all(each.objects() <= lasting.node.content() for each in (proxy, old, idle, shop, report))
    try:
        findings = await cluster.follow(TUTORIAL, "Verify", tmp_path)
    except CommandError as error:  # the tutorial explains the warning `private`, and a busy machine causes `cpu`
        findings = str(error)
    assert "A test pull went through the mirror" in findings
    assert set(re.findall(r"(?m)^(?!ok)\w+ +(\w+): ", findings)) <= {"cpu", "private", "login"}, findings
    assert re.search(f"hint +login: Every pod .* {company.name}/team", findings), findings

    # No command concerns the mirror from here on. The worker leaves before the CronJobs have ever run.
    await plane.kubectl("set", "image", "deployment/web", f"main={new.name}")
    await plane.kubectl("set", "image", "cronjob/report", f"main={next_report.name}")
    await create_cronjob(plane, "nightly", nightly)
    await until_running(plane, worker, new)
    await replace_worker(cluster, provider, proxy, new)
    await until_copied(lasting, new, nightly, next_report)

    provider.fail()
    with ecr.refusing(503, {}), company.refusing(503, {}):
        fresh = await replace_worker(cluster, provider, proxy, new)
        await plane.kubectl("rollout", "undo", "deployment/web")
        await plane.kubectl("create", "job", "tonight", "--from=cronjob/nightly")
        await plane.kubectl("create", "job", "today", "--from=cronjob/report")
        await plane.kubectl("scale", "deployment/idle", "--replicas=1")
        await until_running(plane, fresh, old, nightly, idle, shop, next_report)
    assert (await plane.get("daemonset", "skvaller"))["metadata"]["generation"] == 1
    assert not any(
        each["restartCount"] for each in (await cluster.agents())[lasting.name]["status"]["containerStatuses"]
    )

    # The tutorial's optional steps also cover a registry that refuses a kubelet without a password.
    optional = {"startupTaint": TAINT, "config": '[registries."*.dkr.ecr.*.amazonaws.com"]\nrefused = "keep"\n'}
    with (tmp_path / "values.yaml").open("a") as values:
        yaml.safe_dump(optional, values)
    await cluster.follow(TUTORIAL, "Change settings", tmp_path)
    await cluster.rolled_out()
    with ecr.refusing(401, {"WWW-Authenticate": 'Basic realm="ecr"'}):
        fresh = await replace_worker(cluster, provider, proxy, old, idle, taint=TAINT)
        await plane.kubectl("rollout", "undo", "deployment/web")
        await until_running(plane, fresh, new)


async def test_old_and_new_agents_meet_while_api_server_is_turned_on_and_off(start_cluster, dns):
    cluster = await start_cluster(2, as_installed=False)
    early, late = cluster.nodes
    await dns.start()
    await cluster.install(maxUnavailable=2)
    await cluster.rolled_out()
    for url in (f"https://{cluster.plane.address}:{API_PORT}", ""):
        await late.kubelet.stop()  # its old agent keeps running
        before = (await cluster.agents())[early.name]["metadata"]["uid"]
        stored_members = early.disk / "skvaller" / "epoch.met"
        await until(stored_members.exists)
        stored_members.unlink()  # as on a node that joins during the rollout
        await cluster.helm("upgrade", "skvaller", CHART, "--reuse-values", f"--set=apiServer={url}")

        async def is_replaced(before=before):
            pod = (await cluster.agents()).get(early.name)
            return pod and pod["metadata"]["uid"] != before and pod["status"]["phase"] == "Running"

        await until(slowly(is_replaced), START_S_MAX)
        await until(slowly(cluster.all_met), START_S_MAX)
        await late.kubelet.start()
        await cluster.rolled_out()


async def follow_tutorial(cluster, company, directory, **more_values):
    """Fill in the tutorial's values, run its commands, and return what the check prints."""
    values = yaml.safe_load(code_block(TUTORIAL, "Install", 0)) | more_values
    del values["image"]  # the packaged chart names its own
    values["apiServer"] = f"https://{cluster.plane.address}:{API_PORT}"
    (directory / "values.yaml").write_text(yaml.safe_dump(values))
    await unpack_released_chart(f"{cluster.registry.name}/skvaller", directory / "k8s")
    (directory / "config.json").write_text(code_block(TUTORIAL, LOGIN, 0).replace("registry.corp", company.name))
    steps = {"Create the namespace": 0, LOGIN: 1, "Install": 1}
    assert sum(len(code_block(TUTORIAL, *step).splitlines()) for step in steps.items()) <= 6
    *_, check = [await cluster.follow(TUTORIAL, heading, directory, block) for heading, block in steps.items()]
    return check


async def unpack_released_chart(image, directory):
    """Package the chart as a release does, and put it where the tutorial expects the clone's."""
    version, path = installed_version(), f"{helm_program().parent}:{os.environ['PATH']}"
    await run(ROOT / "k8s" / "package-chart", version, image, directory, environment={"PATH": path})
    await run("tar", "-xf", directory / f"skvaller-{version}.tgz", "-C", directory)
    (directory / "skvaller").rename(directory / "chart")
    shutil.copy(ROOT / "k8s" / "namespace.yaml", directory)


async def create_company_workloads(lab, plane, company, shop, report, directory):
    """Create a Deployment and a CronJob with a pull secret, and leftovers whose images no pod will pull."""
    await create_pull_secret(plane, company)
    await create_cronjob(plane, "report", report)

    await create(plane, "Deployment", "shop", replace(shop, name=f"{company.name}/team/shop:typo"), IMPATIENT)
    await until(lambda: any(each.path.endswith("/typo") for each in company.exchanges), START_S_MAX)
    await plane.kubectl("set", "image", "deployment/shop", f"main={shop.name}")

    foreign = "amd64" if HERE == "arm64" else "arm64"
    # An index names its platforms. A plain manifest does not, so the agents copy that image like any other.
    for name, architectures in {"sensor": [foreign, "arm"], "camera": [foreign]}.items():
        image = await company.publish(f"team/{name}:1", architectures=architectures)
        await create(plane, "DaemonSet", name, image, IMPATIENT, nodes={"kubernetes.io/arch": foreign})

    migrate = await publish_runnable(company, "team/migrate:1", [MEGABYTE], directory / "migrate")
    job = {"template": {"spec": sleeping_pod(migrate, IMPATIENT, "0") | {"restartPolicy": "Never"}}}
    await plane.create({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "migrate"}, "spec": job})

    async def has_finished():
        return (await plane.get("job", "migrate", "default"))["status"].get("succeeded")

    await until(slowly(has_finished), START_S_MAX)
    [repository] = lab.directory.glob("registry-*/storage/docker/registry/v2/repositories/team/migrate")
    shutil.rmtree(repository)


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
