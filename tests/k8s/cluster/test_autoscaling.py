"""The tutorial and the guide "Autoscaling", on nodes that imitate EKS. All registries' names lead to the lab."""

import asyncio
import re
import shutil
from dataclasses import replace

import pytest

from tests.k8s.chart_objects import yaml
from tests.k8s.cluster.cloud import (
    ECR,
    IMPATIENT,
    boot_cloud_node,
    create,
    create_cronjob,
    create_provider,
    create_pull_secret,
    follow_tutorial,
    label_late,
    replace_worker,
    sleeping_pod,
    slowly,
    until_copied,
    until_running,
)
from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX, TAINT, TUTORIAL
from tests.k8s.cluster.control_plane import API_PORT
from tests.k8s.cluster.nodes import publish_runnable
from tests.k8s.tools import CHART
from tests.lab import Login
from tests.lab.images import HERE
from tests.lab.lab import FIRST_PORT
from tests.lab.process import CommandError
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_after_the_tutorial_a_new_node_runs_a_rollback_and_a_cronjob_while_the_registry_and_the_provider_fail(
    lab, start_cluster, tmp_path
):
    cluster = await start_cluster(0, as_installed=False)
    plane, ecr = cluster.plane, await lab.add_registry(ECR, Login("AWS", "short-lived", "basic"))
    provider = create_provider(ecr, tmp_path / "provider")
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
    assert "6 of 6 running and workload images" in check
    assert all(f"/team/{unchecked}" in check for unchecked in ("shop:typo", "sensor:1", "migrate:1")), check
    assert all(each.objects() <= lasting.node.content() for each in (proxy, old, idle, shop, report))
    try:
        findings = await cluster.follow(TUTORIAL, "Verify", tmp_path)
    except CommandError as error:  # a busy machine causes `cpu`
        findings = str(error)
    assert "A test pull went through the mirror" in findings
    assert set(re.findall(r"(?m)^(?!ok)\w+ +(\w+): ", findings)) <= {"cpu"}, findings

    # No command concerns the mirror from here on. The worker leaves before the CronJobs have ever run.
    await plane.kubectl("set", "image", "deployment/web", f"main={new.name}")
    await plane.kubectl("set", "image", "cronjob/report", f"main={next_report.name}")
    await create_cronjob(plane, "nightly", nightly)
    await until_running(plane, worker, new)
    workers = [worker, await replace_worker(cluster, provider, proxy, new)]
    await until_copied(lasting, new, nightly, next_report)

    def has_asked_for_nightly():  # an identity's answer applies only to its own pool
        clients = {each.client.split()[-1] for each in ecr.exchanges if each.status == 200 and "/nightly/" in each.path}
        return any(each.node.address in clients for each in workers)

    await until(has_asked_for_nightly, START_S_MAX)
    await asyncio.sleep(5)  # the worker has to publish the answer before it loses power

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

    # The guide's optional steps also cover a registry that refuses a kubelet without a password.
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
