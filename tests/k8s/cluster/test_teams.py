"""Three teams share a registry and a cluster. Their workloads run before the tutorial's one helm command."""

import asyncio
import json
import re
import time
from contextlib import suppress

import aiohttp
import pytest

from tests.k8s.cluster.cloud import COPIES_S_MAX, install_and_check, slowly
from tests.k8s.cluster.cluster import AGENT, MEGABYTE, METRICS_PORT, START_S_MAX
from tests.k8s.cluster.nodes import SLEEP, publish_runnable
from tests.k8s.tools import ROOT
from tests.k8s.tutorial import pasted_values
from tests.lab import Login
from tests.lab.lab import FIRST_PORT
from tests.lab.process import CommandError
from tests.observability.prometheus import prometheus
from tests.waiting import until

pytestmark = pytest.mark.timeout(7200)  # the first test builds the image, and the alert takes over half an hour

TEAMS = {"shop": "team/", "ml": "team/runtime", "rival": "rival/"}
"""Each team's namespace and user, with the path that it may pull."""
SECRETS = {"shop": "regcred", "ml": "regcred", "rival": "vendor"}
ROTATION_S = 120
ALERT_S_MAX = 45 * 60


async def test_one_helm_command_covers_each_team_and_a_secret_that_does_not_work_raises_the_alert(
    lab, start_cluster, dns, tmp_path
):
    cluster = await start_cluster(0, as_installed=False)
    plane = cluster.plane
    registry = await lab.add_registry(f"{lab.gateway}:{FIRST_PORT + 2}", Login("USER", "TOKEN"))
    for team, path in TEAMS.items():
        registry.issuer.teams[team, "first-word"] = path
        await create_namespace(plane, team)
        await write_secret(plane, registry, team, SECRETS[team], "first-word")
    await plane.create(account("ml", "trainer", "regcred"))
    shop, runtime, idle, tool, late = [
        await publish_runnable(registry, name, [MEGABYTE], tmp_path / name.replace("/", "-").replace(":", "-"))
        for name in ("team/shop:1", "team/runtime:1", "team/idle:1", "rival/tool:1", "rival/late:1")
    ]
    first, second, fresh = [await cluster.boot_node(discards_layers=True, has_pod_network=True) for _ in range(3)]
    await dns.start()
    await cluster.join([first, second])
    for name, image, replicas in ("web", shop, 1), ("worker", runtime, 1), ("idle", idle, 0):
        await plane.create(deployment("shop", name, pod(image.name, "regcred"), replicas))
    await plane.create(cron_job("ml", "nightly", pod(runtime.name, None) | {"serviceAccountName": "trainer"}))
    await plane.create(deployment("rival", "tool", pod(tool.name, "vendor"), 1))
    await until_running(plane, None, shop, runtime, tool)
    for node in first, second:
        await node.node.collect_garbage()

    (tmp_path / "k8s").symlink_to(ROOT / "k8s")
    values = pasted_values("eks", f"{cluster.registry.name}/{AGENT}", "regcred, vendor", has_provider=False)
    (tmp_path / "values.yaml").write_text(values)
    assert "4 of 4 running and workload images" in await install_and_check(cluster, tmp_path)

    # The old password stays valid at the registry, so only the rotation can end its grant.
    await write_secret(plane, registry, "shop", "old", "first-word")
    registry.issuer.teams["shop", "second-word"] = TEAMS["shop"]
    await write_secret(plane, registry, "shop", "regcred", "second-word")
    rotated_at = time.monotonic()
    await create_namespace(plane, "broken")
    await write_secret(plane, registry, "broken", "regcred", "mistyped")
    await plane.create(deployment("broken", "api", pod(shop.name, "regcred"), 0))
    await asyncio.sleep(rotated_at + ROTATION_S - time.monotonic())
    with registry.refusing(503, {}):
        await cluster.join([fresh])
        await cluster.rolled_out()
        # Each refused pod comes before its image is on the node.
        assert not await starts(plane, fresh, "rival", "by-tag", shop.name, "vendor")
        assert not await starts(plane, fresh, "ml", "by-digest", shop.pinned, "regcred")
        assert not await starts(plane, fresh, "shop", "old-password", runtime.name, "old")
        assert not await starts(plane, fresh, "shop", "spare-copy", idle.pinned, None)
        await plane.kubectl("cordon", first.name, second.name)
        await plane.kubectl("--namespace=ml", "create", "job", "tonight", "--from=cronjob/nightly")
        await until_running(plane, fresh, runtime)
        await plane.kubectl("--namespace=shop", "scale", "deployment/idle", "--replicas=1")
        for team in "shop", "rival":
            await plane.kubectl(f"--namespace={team}", "delete", "pods", "--all", "--wait=false")
        await until_running(plane, fresh, shop, idle, tool)

    async def names_only_the_broken_workload():
        """The refused pods fail too, until the next listing finds them gone."""
        try:
            await cluster.command(first, "images", "--at-risk")
        except CommandError as error:
            workloads = re.findall(r"(?m)^  \w+/\S+ in .*", str(error))
            is_named = workloads == ["  deployment/api in broken: the registry refuses the secret regcred"]
            return is_named and "3 of 4 running images" in str(error)

    await until(slowly(names_only_the_broken_workload), COPIES_S_MAX)
    targets = [f"{each.node.address}:{METRICS_PORT}" for each in cluster.nodes]
    async with prometheus(tmp_path / "prometheus", targets, scrape="30s") as server:
        # Without a name in the chart, a secret needs the manual's pod, which this namespace has to admit.
        variables = {"NAMESPACE": "rival", "APP_IMAGE": late.name, "SECRET": "vendor"}
        with suppress(CommandError):  # the image has no `true`
            await cluster.follow("guides/private-images.md", "Or pull once with each secret", tmp_path, **variables)
        assert late.root.digest in fresh.node.content()

        async def fires():
            with suppress(aiohttp.ClientError):  # Prometheus is starting
                return await server.query('ALERTS{alertname="SkvallerSpareCopiesMissing", alertstate="firing"}')

        assert [labels["reason"] for labels, _ in await until(slowly(fires), ALERT_S_MAX)] == ["no_grant"]
    logs = await plane.kubectl("--namespace=skvaller", "logs", "deployment/skvaller-workloads")
    assert "deployment/api in broken" in logs
    assert "-word" not in logs + json.dumps(await plane.get("configmap", "skvaller-workloads"))


async def create_namespace(plane, name):
    """Create a namespace with the level `restricted` and a quota."""
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    await plane.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
    limits = "--hard=requests.cpu=4,requests.memory=4Gi,limits.cpu=4,limits.memory=4Gi"
    await plane.kubectl(f"--namespace={name}", "create", "quota", "team", limits)


async def write_secret(plane, registry, team, name, password):
    login = json.dumps({"auths": {registry.name: {"username": team, "password": password}}})
    if name in await plane.kubectl(f"--namespace={team}", "get", "secrets", "--output=name"):
        patch = json.dumps({"stringData": {".dockerconfigjson": login}})
        await plane.kubectl(f"--namespace={team}", "patch", "secret", name, f"--patch={patch}")
    else:
        secret = {"type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": login}}
        await plane.create(document("v1", "Secret", team, name) | secret)


def document(api, kind, namespace, name):
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name, "namespace": namespace}}


def account(namespace, name, secret):
    return document("v1", "ServiceAccount", namespace, name) | {"imagePullSecrets": [{"name": secret}]}


def deployment(namespace, name, spec, replicas):
    template = {"metadata": {"labels": {"app": name}}, "spec": spec}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    return document("apps/v1", "Deployment", namespace, name) | {"spec": spec}


def cron_job(namespace, name, spec):
    job = {"spec": {"template": {"spec": spec | {"restartPolicy": "Never"}}}}
    schedule = f"0 {(time.localtime().tm_hour + 12) % 24} * * *"
    return document("batch/v1", "CronJob", namespace, name) | {"spec": {"schedule": schedule, "jobTemplate": job}}


def pod(image, secret):
    """A pod that has to pull with its own secret, also where another's has brought the image."""
    container = {"name": "main", "image": image, "imagePullPolicy": "Always", "command": [str(SLEEP), "infinity"]}
    container["securityContext"] = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    container["resources"] = {"limits": {"cpu": "100m", "memory": "64Mi"}}
    context = {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}}
    spec = {"terminationGracePeriodSeconds": 1, "securityContext": context, "containers": [container]}
    return spec | ({"imagePullSecrets": [{"name": secret}]} if secret else {})


async def until_running(plane, node, *images):
    """Wait until all pods with these images run, on `node` if there is one."""

    async def are_running():
        pods = json.loads(await plane.kubectl("get", "pods", "--all-namespaces", "--output=json"))["items"]
        here = [each for each in pods if node is None or each["spec"].get("nodeName") == node.name]
        teams = [each for each in here if each["metadata"]["namespace"] in TEAMS]
        running = {each["spec"]["containers"][0]["image"] for each in teams if each["status"]["phase"] == "Running"}
        return running >= {each.name for each in images} and all(each["status"]["phase"] == "Running" for each in teams)

    try:
        await until(slowly(are_running), START_S_MAX)
    except TimeoutError:
        pytest.fail(await plane.kubectl("get", "events", "--all-namespaces", "--field-selector=type=Warning"))


async def starts(plane, node, namespace, name, image, secret):
    """Create a pod on a node. Return True once it runs, or False once a second attempt to pull has failed."""
    await plane.create(document("v1", "Pod", namespace, name) | {"spec": pod(image, secret) | {"nodeName": node.name}})

    async def outcome():
        if (await plane.get("pod", name, namespace))["status"]["phase"] == "Running":
            return "runs"
        events = (await plane.get("events", namespace=namespace))["items"]
        own = [each for each in events if each["involvedObject"]["name"] == name]
        failures = sum(each["count"] for each in own if each["message"].startswith("Failed to pull"))
        return "fails" if failures > 1 else None

    is_running = await until(slowly(outcome), START_S_MAX) == "runs"
    await plane.kubectl(f"--namespace={namespace}", "delete", "pod", name)
    return is_running
