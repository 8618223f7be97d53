"""The tutorial's cover and pushed images last through a scale-down, a node group update, a new password and a release.

No timer is shortened, and no node gets `skvaller drain`.
"""

import asyncio
import json
import shutil
from dataclasses import replace

import pytest

from tests.k8s.cluster.cloud import (
    COPIES_S_MAX,
    IMPATIENT,
    LASTING,
    PROVIDER,
    boot_cloud_node,
    create,
    create_cronjob,
    create_pull_secret,
    follow_tutorial,
    replace_worker,
    until_copied,
    until_running,
)
from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX
from tests.k8s.cluster.nodes import ZONE, publish_runnable
from tests.lab import Login
from tests.lab.credential_provider import CredentialProvider
from tests.lab.lab import FIRST_PORT
from tests.lab.process import CommandError, run
from tests.waiting import until

SYSTEM = {"key": "CriticalAddonsOnly", "operator": "Exists"}
DELIVERY_S = 120
"""The time in which the manual says that kubelets deliver a changed Secret."""
PUSH = {"enabled": True}
PUSHED_IMAGES = 6
TERMINATIONS_APART_S = 90
"""The fastest pace of EKS."""

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_a_new_worker_runs_every_image_in_an_outage_after_new_lasting_nodes_a_new_password_and_a_release(
    lab, start_cluster, tmp_path, monkeypatch
):
    cluster = await start_cluster(0, as_installed=False)
    plane, company = cluster.plane, await lab.add_registry(f"{lab.gateway}:{FIRST_PORT + 2}", Login("USER", "TOKEN"))
    assert company.name == company.address
    provider = CredentialProvider(tmp_path / "provider", {"unused.test": ("AWS", "unused")}, PROVIDER)
    provider.path.with_name("config.json").write_text(json.dumps(provider.kubelet_config()))
    names = ("proxy:1", "dns:1", "ingress:1", "shop:1", "shop:2", "report:1", "report:2", "backup:1")
    proxy, dns, ingress, rollback, shop, report, next_report, backup = [
        await publish_runnable(company, f"team/{name}", [20 * MEGABYTE], tmp_path / name.replace(":", "-"))
        for name in names
    ]

    old = await add_lasting_nodes(cluster, provider, "system-blue")
    await cluster.join([worker := await boot_cloud_node(cluster, provider, "workers")])
    await create_pull_secret(plane, company)
    await create(plane, "DaemonSet", "proxy", proxy, {"operator": "Exists"})
    for name, image in {"dns": dns, "ingress": ingress}.items():
        await create(plane, "Deployment", name, image, SYSTEM, nodes=LASTING, replicas=2)
    await create(plane, "Deployment", "shop", rollback, IMPATIENT)
    await create_cronjob(plane, "report", report)
    await until_running(plane, worker, rollback)
    await plane.kubectl("set", "image", "deployment/shop", f"main={shop.name}")
    await until_running(plane, worker, shop)
    assert "6 of 6 running and workload images" in await follow_tutorial(cluster, company, tmp_path, push=PUSH)

    # With three workers, all three copies of a pushed image can be on workers.
    workers = [await boot_cloud_node(cluster, provider, "workers") for _ in "ab"]
    for node, zone in zip(workers, "ab", strict=True):
        node.labels[ZONE] = zone
    await plane.kubectl("label", "--overwrite", "node", worker.name, f"{ZONE}=c")
    await cluster.join(workers)
    await cluster.rolled_out()
    cluster.nodes = [*workers, *old, worker]  # the first node receives the pushes
    pushed = [await load(cluster, f"tool{number}", tmp_path) for number in range(PUSHED_IMAGES)]
    await until_check_says(cluster, "Pushed images need", *(f" {each.name} holds all spare copies" for each in old))
    cluster.nodes = [*old, worker]
    *_, worker = await asyncio.gather(
        *(delete_node(cluster, each) for each in workers), replace_worker(cluster, provider, proxy, shop)
    )

    [tag] = lab.directory.glob("registry-*/storage/docker/registry/v2/repositories/team/shop/_manifests/tags/1")
    shutil.rmtree(tag)
    for digest in (deleted := rollback.objects() - shop.objects()):
        shutil.rmtree(company.blob_file(str(digest)).parent)
    assert not deleted <= worker.node.content(), "only the lasting nodes hold the rollback"

    # The drains begin at once, so the drained pods pull their images while the new nodes copy.
    company.forget()
    new = await add_lasting_nodes(cluster, provider, "system-green")
    await plane.kubectl("cordon", *(each.name for each in old))
    for node in old:
        drain = ("drain", node.name, "--ignore-daemonsets", "--delete-emptydir-data")
        await asyncio.gather(
            run("kubectl", f"--kubeconfig={plane.kubeconfig}", *drain, timeout_s=TERMINATIONS_APART_S),
            asyncio.sleep(TERMINATIONS_APART_S),
        )
        cluster.nodes.remove(node)
        await delete_node(cluster, node)
    await until_check_says(
        cluster, "6 of 6", *(f" {each.name} holds all spare copies" for each in new), within_s=START_S_MAX
    )
    idle_layers = {*shop.layers(), *report.layers(), *rollback.layers()} - {*proxy.layers()}
    assert not any(map(company.requests_for, idle_layers))

    # The pods get the new password at once, and the agents only after a restore has failed.
    company.change_password("CHANGED")
    await plane.kubectl("delete", "secret", "company")
    await create_pull_secret(plane, company)
    await create_cronjob(plane, "backup", backup)
    await asyncio.gather(*(until_copied(each, backup) for each in new))
    monkeypatch.setenv("RELEASE_IMAGES", f"{shop.name} {next_report.name}")
    with pytest.raises(CommandError, match="Could not restore 1 of 1"):
        await cluster.follow("guides/outages.md", "Prepare a release", tmp_path)
    (tmp_path / "config.json").write_text((tmp_path / "config.json").read_text().replace("TOKEN", "CHANGED"))
    await cluster.follow("guides/private-images.md", "Change a password", tmp_path)
    await asyncio.sleep(DELIVERY_S)

    await plane.kubectl("set", "image", "cronjob/report", f"main={next_report.name}")
    await cluster.follow("guides/outages.md", "Prepare a release", tmp_path)
    with company.refusing(503, {}):
        cluster.nodes = [*new, worker]
        fresh = await replace_worker(cluster, provider, proxy, shop)
        await plane.kubectl("rollout", "undo", "deployment/shop")
        for name in ("report", "backup"):
            await plane.kubectl("create", "job", name, f"--from=cronjob/{name}")
        for name, image in {"more-dns": dns, "more-ingress": ingress}.items():
            await create(plane, "Deployment", name, image, IMPATIENT)
        await until_running(plane, fresh, rollback, next_report, backup, dns, ingress)
        for number, image in enumerate(pushed):
            await create(plane, "Deployment", f"tool{number}", image, IMPATIENT)
        await until_running(plane, fresh, *pushed)

    # kubectl could choose the pod of a deleted node, which stays for about a minute.
    monkeypatch.setenv("AGENT", (await cluster.agents())[fresh.name]["metadata"]["name"])
    await cluster.follow("guides/push.md", "Back up the images", tmp_path)
    assert (tmp_path / "backup.tar").stat().st_size > PUSHED_IMAGES * MEGABYTE


async def load(cluster, name, directory):
    image = await publish_runnable(cluster.registry, f"lib/{name}:1", [MEGABYTE], directory / name)
    await cluster.load(image, pushed := f"skvaller.internal/{name}:1")
    return replace(image, name=pushed)


async def delete_node(cluster, node):
    await node.power_off()
    await cluster.plane.kubectl("delete", "node", node.name)


async def add_lasting_nodes(cluster, provider, group):
    nodes = [await boot_cloud_node(cluster, provider, group) for _ in "ab"]
    for node, zone in zip(nodes, "ab", strict=True):
        node.labels[ZONE] = zone
    await cluster.join(nodes, SYSTEM["key"])
    return nodes


async def until_check_says(cluster, *phrases, within_s=START_S_MAX + COPIES_S_MAX):
    printed = ""

    async def says():
        nonlocal printed
        await asyncio.sleep(10)
        try:
            printed = await cluster.command(cluster.nodes[-1], "images", "--at-risk")
        except CommandError as error:
            printed = str(error)
        return all(each in printed for each in phrases)

    try:
        await until(says, within_s)
    except TimeoutError:
        pytest.fail(printed)
