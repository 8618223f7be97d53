"""The tutorial from top to bottom, on fixed nodes that discard layers. All registries' names lead to the lab.

`test_autoscaling` starts with the guides' additions.
"""

import re
from contextlib import suppress

import pytest

from tests.k8s.chart_objects import yaml
from tests.k8s.cluster.cloud import (
    COPIES_S_MAX,
    ECR,
    IMPATIENT,
    boot_cloud_node,
    create,
    create_provider,
    create_pull_secret,
    give_login,
    install_and_check,
    slowly,
    until_running,
)
from tests.k8s.cluster.cluster import AGENT, MEGABYTE, TUTORIAL
from tests.k8s.cluster.nodes import CHECKSUM, ZONE, publish_runnable, publish_sleeper
from tests.k8s.tools import ROOT
from tests.k8s.tutorial import PULL_SECRET_VALUES, pasted_values, with_additions
from tests.lab import Login
from tests.lab.lab import FIRST_PORT
from tests.lab.process import CommandError
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_each_step_gives_its_stated_result_on_eks_where_kube_proxy_is_private(lab, start_cluster, dns, tmp_path):
    cluster = await start_cluster(0, as_installed=False)
    plane = cluster.plane
    ecr = await lab.add_registry(ECR, Login("AWS", "short-lived", "basic"))
    hub = await lab.add_registry("docker.io")
    provider = create_provider(ecr, tmp_path / "provider")
    proxy = await publish_runnable(ecr, "kube-proxy:1", [MEGABYTE], tmp_path / "proxy")
    await publish_sleeper(hub, "library/nginx:1.27", tmp_path / "nginx", CHECKSUM)
    first, second, fresh = [await boot_cloud_node(cluster, provider, "workers") for _ in range(3)]
    for node in first, second, fresh:
        node.labels[ZONE] = f"zone-{node.name}"
    await dns.start()
    await cluster.join([first, second])
    await create(plane, "DaemonSet", "kube-proxy", proxy, {"operator": "Exists"})
    for node in first, second:
        await until_running(plane, node, proxy)
        await node.node.collect_garbage()
        assert node.node.content().isdisjoint(proxy.layers())

    (tmp_path / "k8s").symlink_to(ROOT / "k8s")
    (tmp_path / "values.yaml").write_text(pasted_values("eks", f"{cluster.registry.name}/{AGENT}", has_provider=True))
    await cluster.follow(TUTORIAL, "Install", tmp_path, block=1)
    try:
        findings = await cluster.follow(TUTORIAL, "Verify", tmp_path)
    except CommandError as error:  # the page allows warnings
        findings = str(error)
    assert "A test pull went through the mirror" in findings
    assert "PROBLEM" not in findings

    await cluster.rolled_out()  # a reader needs longer to type than the agents to meet
    nodes = {"FIRST": first.name, "SECOND": second.name}
    log = await cluster.follow(TUTORIAL, "See one node pull from another", tmp_path, **nodes)
    assert set(re.findall(r"(?m)^docker.io/library/nginx blob \S+ .*B from (.+?) in ", log)) == {first.name}, log

    check = await cluster.follow(TUTORIAL, "Run the outage check", tmp_path)
    assert re.search(r"([12]) of \1 running", check), check  # the agents may still count the deleted pods
    provider.fail()
    with ecr.refusing(503, {}):
        await cluster.join([fresh])
        await until_running(plane, fresh, proxy)


async def test_the_values_as_pasted_cover_fixed_nodes_and_a_later_login_covers_private_images(
    lab, start_cluster, dns, tmp_path
):
    cluster = await start_cluster(0, as_installed=False)
    plane, company = cluster.plane, await lab.add_registry(f"{lab.gateway}:{FIRST_PORT + 2}", Login("USER", "TOKEN"))
    assert company.name == company.address
    web = await publish_runnable(cluster.registry, "lib/web:1", [MEGABYTE], tmp_path / "web")
    report = await publish_runnable(company, "team/report:1", [MEGABYTE], tmp_path / "report")
    first, second = [await cluster.boot_node(discards_layers=True, has_pod_network=True) for _ in range(2)]
    await dns.start()
    await cluster.join([first, second])
    await create(plane, "Deployment", "web", web, IMPATIENT, nodes={"kubernetes.io/hostname": first.name})
    await until_running(plane, first, web)
    await first.node.collect_garbage()
    assert first.node.content().isdisjoint(web.layers())

    (tmp_path / "k8s").symlink_to(ROOT / "k8s")
    pasted = pasted_values("eks", f"{cluster.registry.name}/{AGENT}", secrets="", has_provider=False)
    (tmp_path / "values.yaml").write_text(pasted)
    assert "1 of 1 running images" in await install_and_check(cluster, tmp_path)
    with cluster.registry.refusing(503, {}):
        await plane.kubectl("delete", "deployment", "web", "--wait=false")
        await create(plane, "Deployment", "moved", web, IMPATIENT, nodes={"kubernetes.io/hostname": second.name})
        await until_running(plane, second, web)

    await create_pull_secret(plane, company)
    await create(plane, "Deployment", "report", report, IMPATIENT, replicas=0)
    with pytest.raises(CommandError, match="Could not restore 1 of 1 image"):
        await cluster.command(first, "prefetch", "--restore", report.name)
    await give_login(cluster, company, tmp_path)
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(with_additions(pasted, "", PULL_SECRET_VALUES)))
    await cluster.follow(TUTORIAL, "Change settings", tmp_path)

    async def is_listed():
        with suppress(CommandError):  # the agent's pod may be restarting
            lists = [await cluster.command(node, "images", "--json") for node in (first, second)]
            return all(report.name in each for each in lists)  # each kubelet delivers the list in its own time

    await cluster.rolled_out()
    await until(slowly(is_listed), COPIES_S_MAX)
    with pytest.raises(CommandError, match=r"(?s)prefetch.workloadSecrets.*the pull secrets of 1 are not checked"):
        await install_and_check(cluster, tmp_path)
    values = (tmp_path / "values.yaml").read_text()
    (tmp_path / "values.yaml").write_text(values.replace("workloadSecrets: []", "workloadSecrets: [company]"))
    assert "2 of 2 running and workload images" in await install_and_check(cluster, tmp_path)
