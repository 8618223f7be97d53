"""The chart is installed after the workload, on nodes that discard layers, and an outage follows."""

import base64
import json
from functools import partial

import pytest
import yaml

from tests.k8s.cluster.cluster import MEGABYTE, START_S_MAX, TUTORIAL, code_block
from tests.k8s.cluster.nodes import SLEEP, publish_runnable
from tests.k8s.tools import ROOT
from tests.lab.process import CommandError
from tests.lab.registry import Login
from tests.waiting import until

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image

LOGIN = ("reader", "a-password")


async def test_the_outage_guide_covers_workloads_that_are_older_than_the_chart(lab, start_cluster, tmp_path):
    cluster = await start_cluster(0, as_installed=False)
    kubectl, registry = cluster.plane.kubectl, await lab.add_registry("private.test", Login(*LOGIN))
    first, second, fresh = [await cluster.boot_node(discards_layers=True, has_pod_network=True) for _ in range(3)]
    await cluster.join([first])
    previous, current, idle, nightly, new = [
        await publish_runnable(registry, f"lib/{name}", [MEGABYTE], tmp_path / name.replace(":", ""))
        for name in ("shop:1", "shop:2", "idle:1", "nightly:1", "new:1")
    ]
    pinned, logins = f"{current.name}@{current.root.digest}", tmp_path / "config.json"
    logins.write_text(
        json.dumps({"auths": {registry.name: {"auth": base64.b64encode(":".join(LOGIN).encode()).decode()}}})
    )
    secret = ("--type=kubernetes.io/dockerconfigjson", f"--from-file=.dockerconfigjson={logins}")
    await kubectl("create", "secret", "generic", "login", *secret)
    await create_workloads(cluster, previous.name, idle.name, nightly.name)
    await runs(cluster, first, previous.name)
    await kubectl("set", "image", "deployment/shop", f"main={pinned}")
    await runs(cluster, first, pinned)
    await first.node.collect_garbage()
    await cluster.join([second])
    values = {"seeding.service": False, "seeds[0]": f"{first.node.address}:29993", "containerd.pinBytesMax": "25%"}
    await cluster.install(**values, **{"registries[1].name": registry.name, "registries[1].url": registry.url})
    await cluster.rolled_out()

    async def coverage():
        rows = json.loads(await cluster.command(second, "images", "--json"))["running"]["images"]
        return {row["name"]: row["covered"] for row in rows}

    async def is_only_the_workload_at_risk():
        return await coverage() == {current.pinned: False}  # the agent's own image is not listed

    await until(is_only_the_workload_at_risk, START_S_MAX)
    with pytest.raises(CommandError, match=f"(?s)without a container.*{previous.name}"):
        await cluster.command(second, "images", "--at-risk", "--all")
    with pytest.raises(CommandError, match="0 of 1 running images"):
        await cluster.command(second, "doctor")
    with pytest.raises(CommandError, match="Could not restore 1 of 1 image"):
        await cluster.command(second, "prefetch", "--restore")
    await registry.stop()
    assert not await starts(cluster, second, "fails", pinned)
    await kubectl("delete", "pod", "fails")
    await registry.start()

    (tmp_path / "k8s").symlink_to(ROOT / "k8s")
    keep_copies, check, restore = (
        partial(cluster.follow, "guides/outages.md", heading, tmp_path)
        for heading in ("Prepare for an outage", "Check other images", "Restore an image")
    )
    await kubectl("--namespace=skvaller", "create", "secret", "generic", "prefetch-login", *secret)
    await cluster.follow("guides/maintenance.md", "Save your values", tmp_path)
    add_values(tmp_path / "values.yaml", "prefetch: {pullSecret: prefetch-login}")
    await cluster.follow(TUTORIAL, "Change settings", tmp_path)
    await cluster.rolled_out()
    assert await starts(cluster, second, "new", new.name)
    with pytest.raises(CommandError, match=r"0 of 5 named images.*the pull secrets of 1 are not checked"):
        await check()
    await restore()  # the pods have the agents' password, so none has to pull first
    with pytest.raises(CommandError, match=r"(?s)prefetch.workloadSecrets.*the pull secrets of 5 are not checked"):
        await check()
    values = code_block("guides/outages.md", "Prepare for an outage", 0)
    add_values(tmp_path / "values.yaml", values.replace("regcred", "login"))
    await keep_copies(block=1)
    assert "5 of 5 named images" in await check()

    await cluster.join([fresh])
    await cluster.rolled_out()
    await registry.stop()
    await kubectl("cordon", first.name, second.name)
    await kubectl("rollout", "undo", "deployment/shop")
    await kubectl("scale", "deployment/idle", "--replicas=1")
    await kubectl("create", "job", "tonight", "--from=cronjob/nightly")
    for image in (previous, idle, nightly):
        await runs(cluster, fresh, image.name)
    assert await starts(cluster, fresh, "old-moved", pinned)
    assert await starts(cluster, fresh, "new-moved", new.name)


def add_values(file, text):
    values = yaml.safe_load(file.read_text())
    for key, table in yaml.safe_load(text).items():
        values.setdefault(key, {}).update(table)
    file.write_text(yaml.safe_dump(values))


def pod_spec(image):
    containers = [{"name": "main", "image": image, "command": [str(SLEEP), "infinity"]}]
    spec = {"hostNetwork": True, "terminationGracePeriodSeconds": 1, "imagePullSecrets": [{"name": "login"}]}
    return spec | {"containers": containers}


async def create_workloads(cluster, shop, idle, nightly):
    """Create a Deployment with one pod, one without pods, and a CronJob without Jobs, from these images."""

    async def create(version, kind, name, spec):
        metadata = {"name": name, "namespace": "default"}
        await cluster.plane.create({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})

    for name, image, replicas in (("shop", shop, 1), ("idle", idle, 0)):
        template = {"metadata": {"labels": {"app": name}}, "spec": pod_spec(image)}
        spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
        await create("apps/v1", "Deployment", name, spec)
    job = {"spec": {"template": {"spec": pod_spec(nightly) | {"restartPolicy": "Never"}}}}
    await create("batch/v1", "CronJob", "nightly", {"schedule": "0 3 * * *", "suspend": True, "jobTemplate": job})


async def runs(cluster, node, image):
    """Wait until a pod with this image runs on a node."""

    async def is_running():
        selector = f"--field-selector=spec.nodeName={node.name},status.phase=Running"
        images = await cluster.plane.kubectl("get", "pods", selector, "--output=jsonpath={..containers[*].image}")
        return image in images.split()

    await until(is_running, START_S_MAX)


async def starts(cluster, node, name, image):
    """Create a pod on a node. Return True once it runs, or False once its pull has failed."""
    spec = pod_spec(image) | {"nodeName": node.name}
    metadata = {"name": name, "namespace": "default"}
    await cluster.plane.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})

    async def outcome():
        statuses = (await cluster.plane.get("pod", name, "default"))["status"].get("containerStatuses", ())
        states = [each["state"] for each in statuses]
        return [
            each for each in states if "running" in each or "ImagePull" in each.get("waiting", {}).get("reason", "")
        ]

    [state] = await until(outcome, START_S_MAX)
    return "running" in state
