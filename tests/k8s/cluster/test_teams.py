"""Two teams share a registry and a cluster that has the tutorial's values."""

import pytest

from tests.k8s.chart_objects import yaml
from tests.k8s.cluster.cloud import IMPATIENT, create, create_cronjob, show_pull_secret, slowly, until_running
from tests.k8s.cluster.cluster import AGENT, MEGABYTE, START_S_MAX, TUTORIAL, code_block
from tests.k8s.cluster.nodes import SLEEP, publish_runnable
from tests.k8s.tools import ROOT
from tests.k8s.tutorial import LOGIN, PULL_SECRET_VALUES, pasted_values, with_additions
from tests.lab import Login
from tests.lab.lab import FIRST_PORT
from tests.lab.process import CommandError
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image

TEAMS = {"company": "team/", "rival": "rival/"}
"""The name of each team's account and pull secret, with the path that it may pull."""


async def test_in_an_outage_a_new_node_starts_the_pods_of_an_images_team_and_no_others(
    lab, start_cluster, dns, tmp_path
):
    cluster = await start_cluster(0, as_installed=False)
    plane = cluster.plane
    registry = await lab.add_registry(f"{lab.gateway}:{FIRST_PORT + 2}", Login("USER", "TOKEN"))
    for team, path in TEAMS.items():
        registry.issuer.teams[team, f"{team}-word"] = path
        login = f"--docker-username={team}", f"--docker-password={team}-word"
        await plane.kubectl("create", "secret", "docker-registry", team, f"--docker-server={registry.name}", *login)
    shop, next_shop, tool = [
        await publish_runnable(registry, name, [MEGABYTE], tmp_path / name.replace("/", "-").replace(":", "-"))
        for name in ("team/shop:1", "team/shop:2", "rival/tool:1")
    ]
    first, fresh = [await cluster.boot_node(discards_layers=True, has_pod_network=True) for _ in range(2)]
    await dns.start()
    await cluster.join([first])
    await create(plane, "Deployment", "shop", shop, IMPATIENT)
    await create_cronjob(plane, "nightly", next_shop)  # only the agents' login ever fetches it
    await until_running(plane, first, shop)

    (tmp_path / "k8s").symlink_to(ROOT / "k8s")
    pasted = pasted_values("eks", f"{cluster.registry.name}/{AGENT}")
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(with_additions(pasted, "", PULL_SECRET_VALUES)))
    (tmp_path / "config.json").write_text(code_block(TUTORIAL, LOGIN, 1).replace("registry.corp", registry.name))
    await cluster.follow(TUTORIAL, "Create the namespace", tmp_path)
    await cluster.follow(TUTORIAL, LOGIN, tmp_path, block=2)
    with pytest.raises(CommandError, match="no agent has seen"):
        await cluster.follow(TUTORIAL, "Install", tmp_path, block=1)
    await show_pull_secret(cluster, tmp_path, shop)
    assert await starts(plane, first, "tool", tool.name, "rival")
    assert "3 of 3 running and listed images" in await cluster.follow(TUTORIAL, "Install", tmp_path, block=1)

    with registry.refusing(503, {}):
        await cluster.join([fresh])
        await cluster.rolled_out()
        assert await starts(plane, fresh, "own-tool", tool.name, "rival")
        assert not await starts(plane, fresh, "by-tag", shop.name, "rival")
        assert not await starts(plane, fresh, "by-digest", shop.pinned, "rival")
        assert not await starts(plane, fresh, "spare-copy", next_shop.pinned, None)
        assert fresh.node.content().isdisjoint({shop.root.digest, next_shop.root.digest})
        assert await starts(plane, fresh, "own-shop", shop.name, "company")
        assert await starts(plane, fresh, "own-copy", next_shop.name, "company")


async def starts(plane, node, name, image, secret):
    """Create a pod on a node. Return True once it runs, or False once a second attempt to pull has failed."""
    containers = [{"name": "main", "image": image, "command": [str(SLEEP), "infinity"]}]
    spec = {"nodeName": node.name, "hostNetwork": True, "terminationGracePeriodSeconds": 1, "containers": containers}
    spec["imagePullSecrets"] = [{"name": secret}] if secret else []
    await plane.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

    async def outcome():
        if (await plane.get("pod", name, "default"))["status"]["phase"] == "Running":
            return "runs"
        events = (await plane.get("events", namespace="default"))["items"]
        own = [each for each in events if each["involvedObject"]["name"] == name]
        failures = sum(each["count"] for each in own if each["message"].startswith("Failed to pull"))
        return "fails" if failures > 1 else None

    is_running = await until(slowly(outcome), START_S_MAX) == "runs"
    if not is_running:  # its next attempt would find what another pod has pulled meanwhile
        await plane.kubectl("delete", "pod", name)
    return is_running
