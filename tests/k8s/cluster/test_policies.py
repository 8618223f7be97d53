"""The chart on a cluster whose admission webhooks fill in defaults, refuse a write, or do not answer."""

import asyncio
import base64
import json
import ssl

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.k8s.cluster.cluster import START_S_MAX, TAINT
from tests.k8s.cluster.control_plane import API_PORT
from tests.k8s.cluster.startup import is_tainted, until_logged, until_untainted
from tests.waiting import until

POD_DEFAULTS = {"runAsNonRoot": True, "runAsUser": 1000, "runAsGroup": 3000, "fsGroup": 2000}
"""Those of Kyverno's sample policy `add-default-securitycontext`."""
REASON = "taints belong to the node pool"
BY_AGENTS = [
    {"name": "agents", "expression": "request.userInfo.username.startsWith('system:serviceaccount:skvaller:')"}
]

pytestmark = pytest.mark.timeout(5400)  # the first test builds the image


async def admit(request):
    """Answer an AdmissionReview as the request's path says."""
    review = await request.json()
    response = {"uid": review["request"]["uid"], "allowed": True}
    if request.path == "/silent":
        await asyncio.sleep(60)
    elif request.path == "/refuse":
        response |= {"allowed": False, "status": {"code": 403, "message": REASON}}
    else:
        pod = review["request"]["object"]["spec"]
        pod["securityContext"] = POD_DEFAULTS | pod.get("securityContext", {})
        for container in (*pod.get("initContainers", ()), *pod["containers"]):
            container["securityContext"] = {"runAsNonRoot": True} | container.get("securityContext", {})
        patch = json.dumps([{"op": "replace", "path": "/spec", "value": pod}]).encode()
        response |= {"patchType": "JSONPatch", "patch": base64.b64encode(patch).decode()}
    return web.json_response({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response})


@pytest.fixture
async def add_webhook(control_plane):
    """A function that sends the writes of some resources to a path of `admit`."""
    plane, context = control_plane, ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    plane.write_certificate(plane.directory / "webhook.pem", plane.address)
    context.load_cert_chain(plane.directory / "webhook.pem")
    server = RawTestServer(admit, host=plane.address)
    await server.start_server(ssl=context)

    async def add(kind, name, operations, resources, **more):
        client = {
            "url": str(server.make_url(f"/{name}")),
            "caBundle": base64.b64encode(plane.authority.read_bytes()).decode(),
        }
        rule = {"apiGroups": ["*"], "apiVersions": ["*"], "operations": operations, "resources": resources}
        webhook = {"name": f"{name}.policy.test", "clientConfig": client, "rules": [rule], "sideEffects": "None"}
        await plane.create(
            {
                "apiVersion": "admissionregistration.k8s.io/v1",
                "kind": f"{kind}WebhookConfiguration",
                "metadata": {"name": name},
                "webhooks": [webhook | {"admissionReviewVersions": ["v1"]} | more],
            }
        )

    yield add
    await server.close()


async def test_all_pods_start_with_a_policys_default_security_context(start_cluster, add_webhook):
    cluster = await start_cluster(0, as_installed=False)
    await add_webhook("Mutating", "defaults", ["CREATE"], ["pods"])
    await cluster.join([node := await cluster.boot_node(has_pod_network=True)], TAINT)
    before = cluster.certs()
    await cluster.install(
        startupTaint=TAINT,
        **{"prefetch.workloads": True, "jobs.enabled": True, "jobs.replicas": 1, "jobs.diskGigabytes": 1},
    )
    await until_untainted(cluster, node)
    await cluster.ready()

    async def are_ready():
        pods = (await cluster.plane.get("pods"))["items"]
        ready = [
            pod
            for pod in pods
            if all(each["ready"] for each in pod["status"].get("containerStatuses", [{"ready": False}]))
        ]
        return ready if len(ready) == 3 else None

    pods = await until(are_ready, START_S_MAX)
    assert all(
        pod["spec"]["securityContext"]["runAsNonRoot"] and pod["spec"]["securityContext"]["fsGroup"] for pod in pods
    )
    agent = ("--namespace=skvaller", "exec", "daemonset/skvaller", "--container=agent", "--")
    doctor = "skvaller doctor || true"  # it also reports that this cluster has no DNS
    assert "A test pull went through the mirror" in await cluster.plane.kubectl(*agent, "sh", "-c", doctor)
    await cluster.uninstall()  # it waits for the hook's pod
    assert cluster.certs() == before


async def test_a_refusal_is_logged_and_a_silent_webhook_only_delays_the_secret_the_lease_and_the_taint(
    start_cluster, add_webhook
):
    cluster = await start_cluster(0, as_installed=False)
    nodes = [await cluster.boot_node() for _ in range(2)]
    for node in nodes:
        # This is a kubelet's default. The lab's kubelets write their Node every 4 s, so each slow write would conflict.
        node.kubelet_settings = {"nodeStatusReportFrequency": "5m"}
    await cluster.join(nodes, TAINT)
    writes, objects = ["CREATE", "UPDATE"], ["nodes", "secrets", "leases"]
    await add_webhook("Validating", "silent", writes, objects, matchConditions=BY_AGENTS, failurePolicy="Ignore")
    await add_webhook("Mutating", "refuse", writes, ["nodes"], matchConditions=BY_AGENTS)
    await cluster.install(startupTaint=TAINT, apiServer=f"https://{cluster.plane.address}:{API_PORT}")
    await cluster.rolled_out()
    for node in cluster.nodes:
        await until_logged(cluster, node, "taint", f'"refuse.policy.test" denied the request: {REASON} (403)')
        assert await is_tainted(cluster, node)

    await cluster.plane.kubectl("delete", "mutatingwebhookconfiguration", "refuse")
    for node in cluster.nodes:
        await until_untainted(cluster, node)
    metrics = await cluster.plane.kubectl("get", "--raw", "/metrics")
    assert 'apiserver_admission_webhook_fail_open_count{name="silent.policy.test"' in metrics
