"""The tutorial from top to bottom, on fixed nodes that discard layers. `test_autoscaling` starts with all additions."""

from contextlib import suppress

import pytest

from tests.k8s.chart_objects import yaml
from tests.k8s.cluster.cloud import (
    COPIES_S_MAX,
    IMPATIENT,
    create,
    create_pull_secret,
    give_login,
    slowly,
    until_running,
)
from tests.k8s.cluster.cluster import AGENT, MEGABYTE, TUTORIAL
from tests.k8s.cluster.nodes import publish_runnable
from tests.k8s.tools import ROOT
from tests.k8s.tutorial import PULL_SECRET_VALUES, pasted_values, with_additions
from tests.lab import Login
from tests.lab.lab import FIRST_PORT
from tests.lab.process import CommandError
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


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
    (tmp_path / "values.yaml").write_text(
        pasted := pasted_values("eks", f"{cluster.registry.name}/{AGENT}", secrets="")
    )
    await cluster.follow(TUTORIAL, "Create the namespace", tmp_path)
    assert "1 of 1 running images" in await cluster.follow(TUTORIAL, "Install", tmp_path, block=1)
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
            return report.name in await cluster.command(first, "images", "--json")

    await cluster.rolled_out()
    await until(slowly(is_listed), COPIES_S_MAX)
    with pytest.raises(CommandError, match=r"(?s)prefetch.workloadSecrets.*the pull secrets of 1 are not checked"):
        await cluster.follow(TUTORIAL, "Install", tmp_path, block=1)
    values = (tmp_path / "values.yaml").read_text()
    (tmp_path / "values.yaml").write_text(values.replace("workloadSecrets: []", "workloadSecrets: [company]"))
    assert "2 of 2 running and listed images" in await cluster.follow(TUTORIAL, "Install", tmp_path, block=1)
