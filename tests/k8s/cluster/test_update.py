"""A rolling update from the last release's chart and image, and `helm rollback`, while the nodes pull all the time.

An outage of a private registry follows each step.
"""

import asyncio

import pytest

from mirror.version import installed_version
from tests.k8s.cluster.cluster import MEGABYTE, UNINSTALL_S_MAX
from tests.k8s.image import build_image, export_image
from tests.k8s.tools import CHART
from tests.lab.private_outage import hold_private, only_the_password_works_in_an_outage
from tests.lab.registry import Login
from tests.lab.steady_pulls import steady_pulls
from tests.lifecycle.versions import V0_16, source
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def test_no_pull_fails_in_an_update_and_a_rollback_and_uninstalling_leaves_no_certificate(
    lab, start_cluster, tmp_path
):
    await asyncio.to_thread(lambda: export_image(tmp_path / "image", build_image("slim", V0_16)))
    private = await lab.add_registry("private.test", Login("me", "secret"))
    cluster = await start_cluster(2, as_installed=False)
    public = cluster.registry
    await public.push(tmp_path / "image", "agent", "skvaller:old")
    nodes = [each.node for each in cluster.nodes]
    before = cluster.certs()
    values = {"image.tag": "old", "seeding.service": False, "seeding.lease": True}
    await cluster.install(source(V0_16, tmp_path) / "k8s" / "chart", **values)
    await cluster.rolled_out()
    held = await hold_private(nodes[0], private, 3)

    async def keys():
        return [await each.inside("sh", "-c", "ls /var/lib/skvaller/*.tls || true") for each in cluster.nodes]

    upgrade = ("upgrade", "skvaller", CHART, "--reuse-values", f"--set=image.tag={installed_version()}")
    for number, command in enumerate((upgrade, ("rollback", "skvaller"), upgrade)):
        async with steady_pulls(nodes, public, private):
            await cluster.helm(*command)
            await cluster.rolled_out()
        for node in nodes:
            hosts = (node.certs_d / "_default" / "hosts.toml").read_text()
            assert "BEGIN CERTIFICATE" in hosts
        image = await public.publish(f"lib/app:v{number}", [MEGABYTE])
        await asyncio.gather(*(node.pull(image.name) for node in nodes))
        assert sum(map(public.bytes_sent, image.layers())) == image.size()
        await only_the_password_works_in_an_outage(nodes[1], private, held[number])

    assert all(await keys())
    async with steady_pulls(nodes, public, private):
        await cluster.uninstall()
    await until(lambda: cluster.certs() == before, UNINSTALL_S_MAX)
    assert not any(await keys())
