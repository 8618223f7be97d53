"""The chart on nodes with kubelets, from the installation to the uninstall."""

import asyncio
import base64
import hashlib
import os
import secrets
import shutil
import sys
import time
from typing import TYPE_CHECKING, Final

import pytest
import yaml

from mirror.p2p.discovery.election import LEASE_DURATION_S
from tests.integration.prefetch.progress import staged
from tests.k8s.cluster.cluster import (
    AGENT,
    MEGABYTE,
    METRICS_PORT,
    START_S_MAX,
    TAINT,
    UNINSTALL_S_MAX,
    Cluster,
    Start,
    code_block,
    kill_agent,
    tree,
)
from tests.k8s.cluster.nodes import (
    CERTS_D,
    CHECKSUM,
    DISK_BYTES,
    PAUSE,
    SLEEP,
    publish_runnable,
)
from tests.k8s.tools import ROOT
from tests.lab import PullError
from tests.lab.process import Process, run
from tests.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

    from tests.lab import Lab

API_SERVER_AWAY_S: Final = 60
COPIES_MAX: Final = 1.05
EVICTION_INTERVAL_S: Final = 10

pytestmark = pytest.mark.timeout(5400)  # the first test builds Kubernetes, CoreDNS, helm and the image


async def test_pods_start_from_one_copy_and_during_an_outage_and_the_uninstall_restores_the_nodes(
    cluster: Cluster, dns: Process, tmp_path: Path
) -> None:
    before = cluster.certs()
    # Agents that start before the cluster's DNS are ready, and find each other when it is there.
    await cluster.install()
    await cluster.ready()
    assert await cluster.members() == [0, 0, 0]
    led = cluster.certs()
    assert all(led[name].keys() > before[name].keys() for name in before)
    await dns.start()
    await cluster.rolled_out()
    app = await publish_runnable(cluster.registry, "lib/app:1", [20 * MEGABYTE], tmp_path / "app")

    # The kubelets of two nodes pull it at the same time, and the registry sends it once.
    third = cluster.nodes[2]
    await cluster.plane.kubectl("cordon", third.name)
    cluster.registry.forget()
    await cluster.deploy(app.name, replicas=2)
    sent = sum(cluster.registry.bytes_sent(digest) for digest in app.layers())
    assert app.size() <= sent <= COPIES_MAX * app.size()

    agent = ("--namespace=skvaller", "exec", "daemonset/skvaller", "--container=agent", "--")
    doctor = "skvaller doctor || test $? = 1"  # a busy machine may have warnings
    findings = await cluster.plane.kubectl(*agent, "sh", "-c", doctor)
    assert "A test pull went through the mirror" in findings
    assert "unknown" not in [line.split()[0] for line in findings.splitlines()], findings

    # The third one starts it without the registry.
    await cluster.registry.stop()
    await cluster.plane.kubectl("uncordon", third.name)
    await cluster.plane.kubectl("scale", "--replicas=3", "deployment/tests")
    await cluster.deployed(3)

    members = await cluster.plane.kubectl(*agent, "skvaller", "members")
    # Kubernetes copies the zone's label of a node to its pods, and the agent knows it from there.
    assert all(node.name in members and f"zone-{node.name}" in members for node in cluster.nodes)

    # The manual's commands work as they are written.
    metrics = await cluster.follow("guides/platforms.md", "Read the metrics through the API server", tmp_path)
    assert "skvaller_gossip_members_normal 2.0" in metrics
    (tmp_path / "k8s").symlink_to(ROOT / "k8s")
    await cluster.follow("guides/maintenance.md", "Save your values", tmp_path)
    await cluster.follow("guides/maintenance.md", "Upgrade", tmp_path)
    await cluster.rolled_out()
    secret = (await cluster.plane.get("secret", "skvaller"))["data"]["secret"]
    await cluster.follow("guides/maintenance.md", "Rotate the secret", tmp_path)
    await cluster.rolled_out()
    rotated = (await cluster.plane.get("secret", "skvaller"))["data"]["secret"]
    assert rotated != secret
    assert len(base64.b64decode(rotated).split()) == 1

    # A cluster that has formed does not need its DNS. The others also find an agent that crashed and restarted.
    await dns.stop()
    await asyncio.sleep(15)
    assert await cluster.all_met()
    await kill_agent(third)
    await until(cluster.all_met, START_S_MAX)

    await cluster.uninstall()
    assert cluster.certs() == before
    await cluster.deployed(3)


async def test_the_chart_configures_a_containerd_with_default_settings(start_cluster: Start, tmp_path: Path) -> None:
    cluster = await start_cluster(2, as_installed=True)
    before = [await node.files() for node in cluster.nodes]
    for node in cluster.nodes:
        # These nodes have no hosts.toml for the registry yet, so the first images are preloaded.
        for name in (PAUSE, AGENT):
            await node.node.pull(f"{cluster.registry.name}/{name}", via="ctr")
    seeds = {"seeding.service": False, "seeds[0]": f"{cluster.nodes[0].node.address}:29993"}
    # An address may come from a field of the pod.
    field = {"extraEnv[0].name": "OWN", "extraEnv[0].valueFrom.fieldRef.fieldPath": "status.hostIP"}
    await cluster.install(address="$(OWN)", **seeds, **field)
    await cluster.rolled_out()
    app = await publish_runnable(cluster.registry, "lib/app:1", [20 * MEGABYTE], tmp_path / "app")
    cluster.registry.forget()
    await cluster.deploy(app.name, replicas=2)
    sent = sum(cluster.registry.bytes_sent(digest) for digest in app.layers())
    assert app.size() <= sent <= COPIES_MAX * app.size()
    await cluster.uninstall()
    assert [await node.files() for node in cluster.nodes] == before


async def test_a_node_with_a_read_only_certs_d_reports_it_and_still_pulls(cluster: Cluster, tmp_path: Path) -> None:
    before = cluster.certs()
    app = await publish_runnable(cluster.registry, "lib/app:1", [MEGABYTE], tmp_path / "app")
    odd = cluster.nodes[2]
    await odd.inside("mount", "--bind", "--options=ro", CERTS_D, CERTS_D)
    seed = f"{cluster.nodes[0].node.address}:29993"
    await cluster.install(**{"seeding.service": False, "seeds[0]": seed, "hosts.certsDir": CERTS_D})

    async def said() -> bool:
        agents = await cluster.agents()
        steps = [step for agent in agents.values() for step in agent["status"].get("containerStatuses", [])]
        return any("cannot be written on this node" in str(step) for step in steps)

    await until(said, START_S_MAX)
    await cluster.deploy(app.name, replicas=3)
    assert tree(odd.node.certs_d) == before[odd.name]
    conditions = (await cluster.agents())[odd.name]["status"]["conditions"]
    assert [each["status"] for each in conditions if each["type"] == "Ready"] == ["False"]

    await odd.inside("umount", CERTS_D)
    await cluster.rolled_out()
    await cluster.uninstall()
    assert cluster.certs() == before


async def test_agents_that_met_through_a_lease_survive_their_seed_and_the_api_server_and_a_crash_leaves_no_trace(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    before = cluster.certs()
    plane = cluster.plane
    await plane.kubectl("taint", "node", "--all", f"{TAINT}:NoSchedule")
    await plane.kubectl("create", "namespace", "skvaller")
    secret = {"kind": "Secret", "metadata": {"name": "mine", "namespace": "skvaller"}}
    await plane.create(secret | {"stringData": {"secret": secrets.token_hex(32)}})
    values = {"seeding.service": False, "seeding.lease": True, "startupTaint": TAINT, "secret.existingSecret": "mine"}
    await cluster.install(**values)
    await cluster.rolled_out()

    async def untainted() -> bool:
        nodes = (await plane.get("nodes"))["items"]
        return not any(taint["key"] == TAINT for node in nodes for taint in node["spec"].get("taints", []))

    await until(untainted, 30)

    async def holder() -> str:
        spec = (await plane.get("lease", "skvaller"))["spec"]
        return str(spec.get("holderIdentity", "")).partition(":")[0]

    by_address = {node.node.address: node for node in cluster.nodes}
    seed = by_address[await holder()]
    await seed.kubelet.kill()  # or the same agent would be back within the Lease's duration, and hold it again
    await kill_agent(seed)
    crashed_at = time.monotonic()

    async def taken_over() -> bool:
        return await holder() not in {"", seed.node.address}

    await until(taken_over, 2 * LEASE_DURATION_S)
    with capsys.disabled():
        took_s = time.monotonic() - crashed_at
        sys.stdout.write(f"\na new seed {took_s:.1f} s after the crash of the old one (budget {LEASE_DURATION_S} s)\n")
    assert [number for number in await cluster.members() if number > 0] == [1, 1]
    await seed.kubelet.start()
    await cluster.rolled_out()

    await plane.api_server.stop()
    started = time.monotonic()
    while time.monotonic() - started < API_SERVER_AWAY_S:
        assert await cluster.all_met()
        await asyncio.sleep(2)
    await plane.api_server.start()
    await plane.ready()
    # With leader election, the controller manager would have restarted. This one would resume its watches only after
    # a backoff of up to two minutes, which is too late for the uninstall hook's pods.
    await next(each for each in plane.processes if each.name == "kube-controller-manager").restart()
    await cluster.rolled_out()
    assert await holder() in by_address

    # The kubelets back off too, and one that has not resumed its watch would miss the hook.
    await cluster.deploy(f"{cluster.registry.name}/{PAUSE}", replicas=len(cluster.nodes))

    # A node crashes and misses the uninstall. The hook restores its files when it is back.
    crashed = cluster.nodes[0]
    await crashed.kubelet.kill()
    await kill_agent(crashed)
    uninstalling = asyncio.create_task(cluster.uninstall())
    await asyncio.sleep(5)
    assert tree(crashed.node.certs_d) != before[crashed.name]
    await crashed.kubelet.start()
    await uninstalling

    async def as_before() -> bool:
        return cluster.certs() == before

    await until(as_before, 10)
    for each in cluster.nodes:
        assert "epoch.tls" not in await each.inside("ls", "/var/lib/skvaller")


async def test_pods_start_without_a_pull_after_prefetch_and_a_new_node_is_warm_before_its_first_pod(
    start_cluster: Start, tmp_path: Path
) -> None:
    cluster = await start_cluster(2, as_installed=False)
    plane = cluster.plane
    values = {
        "seeding.service": False,
        "seeds[0]": f"{cluster.nodes[0].node.address}:29993",
        "startupTaint": TAINT,
        "prefetch.joinPercent": 80,
        # The test must not depend on how full the disk is.
        "extraEnv[0].name": "SKVALLER_PREFETCH_DISK_PERCENT_MAX",
        "extraEnv[0].value": 100,
    }
    await cluster.install(**values)
    await cluster.rolled_out()
    app = await publish_runnable(cluster.registry, "lib/app:1", [20 * MEGABYTE], tmp_path / "app")
    agent = ("--namespace=skvaller", "exec", "daemonset/skvaller", "--container=agent", "--", "skvaller")
    cluster.registry.forget()
    await plane.kubectl(*agent, "prefetch", app.name, "--wait", "--timeout=90s")
    assert sum(cluster.registry.bytes_sent(digest) for digest in app.layers()) <= COPIES_MAX * app.size()

    async def pulls() -> list[str]:
        """The kubelets' events about pulls for the Deployment's pods."""
        events = (await plane.get("events", namespace="default"))["items"]
        return sorted(event["reason"] for event in events if event["reason"] in {"Pulling", "Pulled"})

    await cluster.deploy(app.name, replicas=2)
    assert await pulls() == ["Pulled"] * 2, "it was present"

    await cluster.add_nodes(1, TAINT)
    new = cluster.nodes[-1]
    await plane.kubectl("scale", "--replicas=3", "deployment/tests")

    async def untainted() -> bool:
        taints = (await plane.get("node", new.name))["spec"].get("taints", [])
        return not any(taint["key"] == TAINT for taint in taints)

    await until(untainted, START_S_MAX)
    assert app.name in await new.node.images()
    await cluster.deployed(3)
    assert await pulls() == ["Pulled"] * 3
    await cluster.uninstall()


async def test_the_later_nodes_of_a_daemon_sets_rollout_have_the_image_unpacked_before_their_pod_comes(
    start_cluster: Start, tmp_path: Path
) -> None:
    cluster = await start_cluster(3, as_installed=False)
    plane, registry = cluster.plane, cluster.registry
    values = {
        "seeding.service": False,
        "seeds[0]": f"{cluster.nodes[0].node.address}:29993",
        "prefetch.rollouts": "true",
        "prefetch.diskPercentMax": 100,
    }
    await cluster.install(**values)
    await cluster.rolled_out()
    old, new = [await publish_runnable(registry, f"lib/app:{each}", [20 * MEGABYTE], tmp_path / each) for each in "12"]
    labels = {"app": "tests"}
    containers = [{"name": "main", "image": old.name, "command": [str(SLEEP), "infinity"]}]
    pod = {"hostNetwork": True, "terminationGracePeriodSeconds": 1, "containers": containers}
    template = {"metadata": {"labels": labels}, "spec": pod}
    # The pause for readiness also lets the agents see the old containers, and the nodes become quiet.
    spec = {"selector": {"matchLabels": labels}, "template": template, "minReadySeconds": 20}
    metadata = {"name": "tests", "namespace": "default"}
    await plane.create({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec})

    async def available(image: str) -> bool:
        status = (await plane.get("daemonset", "tests", "default")).get("status", {})
        # The status lags behind the pods: it can still count the last old pod as available when its successor exists.
        is_done = status.get("numberAvailable") == status.get("updatedNumberScheduled") == 3
        return is_done and len(await nodes_with(image)) == 3

    async def nodes_with(image: str) -> set[str]:
        pods = [each["spec"] for each in (await plane.get("pods", namespace="default"))["items"]]
        return {each.get("nodeName") for each in pods if each["containers"][0]["image"] == image}

    async def staged_on() -> set[str]:
        return {each.name for each in cluster.nodes if await staged(each.node) == [new.pinned]}

    async def later_nodes_are_ahead() -> bool:
        return len(ahead := await staged_on()) == 2 and ahead == await nodes_with(old.name)

    async def nothing_is_staged() -> bool:
        return not await staged_on()

    await until(lambda: available(old.name), START_S_MAX)
    registry.forget()
    await plane.kubectl("set", "image", "daemonset/tests", f"main={new.name}")
    await until(later_nodes_are_ahead, START_S_MAX)
    await until(lambda: available(new.name), START_S_MAX)
    pages = [
        await run("curl", "--silent", f"http://{each.node.address}:{METRICS_PORT}/metrics") for each in cluster.nodes
    ]
    assert sum('skvaller_rollout_guesses_total{result="hit"} 1' in page for page in pages) == 2
    assert sum(registry.bytes_sent(digest) for digest in new.layers()) <= COPIES_MAX * new.size()
    await until(nothing_is_staged, START_S_MAX)
    await cluster.uninstall()


async def test_a_pod_mounts_a_model_as_a_volume_and_the_second_nodes_copy_comes_from_the_first(
    start_cluster: Start, tmp_path: Path
) -> None:
    cluster = await start_cluster(2, as_installed=False)
    plane, registry = cluster.plane, cluster.registry
    await cluster.install(**{"seeding.service": False, "seeds[0]": f"{cluster.nodes[0].node.address}:29993"})
    await cluster.rolled_out()

    # As docs/guides/prefetching.md says: its commands make the image, and its pod mounts it.
    commands = code_block("guides/prefetching.md", "Models and other artifacts", 0)
    manifest = code_block("guides/prefetching.md", "Models and other artifacts", 1)
    weights = os.urandom(20 * MEGABYTE)
    (tmp_path / "model.safetensors").write_bytes(weights)
    place = registry.url.removeprefix("http://")
    commands = commands.replace("registry.corp", place).replace("buildah push", "buildah push --tls-verify=false")
    try:
        await run("bash", "-ec", f"cd '{tmp_path}'\n{commands}", timeout_s=START_S_MAX)
    finally:
        await run("buildah", "rmi", "--force", f"{place}/models/tiny:v1")
    server = await publish_runnable(registry, "server:v1", [MEGABYTE], tmp_path / "server")

    registry.forget()
    for node in cluster.nodes:
        pod = yaml.safe_load(manifest.replace("registry.corp", registry.name))
        pod["metadata"] = {"name": node.name, "namespace": "default"}
        pod["spec"] |= {"nodeName": node.name, "hostNetwork": True, "restartPolicy": "Never"}
        (container,) = pod["spec"]["containers"]
        (mount,) = container["volumeMounts"]
        container["command"] = [str(CHECKSUM), f"{mount['mountPath']}/model.safetensors"]
        await plane.create(pod)

        async def ended(name: str = node.name) -> bool:
            return (await plane.get("pod", name, "default"))["status"]["phase"] in {"Succeeded", "Failed"}

        await until(ended, START_S_MAX)
        said = await plane.kubectl("--namespace=default", "logs", node.name)
        assert said.split()[:1] == [hashlib.sha256(weights).hexdigest()], said
    assert len(weights) <= registry.bytes_sent() <= COPIES_MAX * (len(weights) + server.size())
    await cluster.uninstall()


@pytest.mark.parametrize("host", ["skvaller.internal", "localhost:29990/skvaller.internal"])
async def test_a_deployment_with_always_follows_two_pushes_of_one_tag(
    start_cluster: Start, tmp_path: Path, host: str
) -> None:
    cluster = await start_cluster(2, as_installed=False)
    plane, name = cluster.plane, "skvaller.internal/app:latest"  # with this tag, the pull policy is Always
    seed = f"{cluster.nodes[0].node.address}:29993"
    await cluster.install(**{"seeding.service": False, "seeds[0]": seed, "push.enabled": True})
    await cluster.rolled_out()

    async def runs(digest: str) -> bool:
        pods = (await plane.get("pods", namespace="default"))["items"]
        assert {pod["spec"]["containers"][0]["imagePullPolicy"] for pod in pods} <= {"Always"}
        statuses = [status for pod in pods for status in pod["status"].get("containerStatuses", [])]
        return [status["ready"] and status["imageID"].endswith(digest) for status in statuses] == [True, True]

    for version in ("one", "two"):
        image = await publish_runnable(cluster.registry, f"lib/{version}:1", [MEGABYTE], tmp_path / version)
        await cluster.load(image, name)
        if version == "one":
            await cluster.deploy(f"{host}/app:latest", 2)
        else:
            await plane.kubectl("--namespace=default", "delete", "pods", "--selector=app=tests", "--wait=false")
        await until(lambda digest=str(image.root.digest): runs(digest), START_S_MAX)


async def test_a_name_that_a_pattern_covers_does_not_fall_back_while_the_agents_pod_is_gone(
    lab: Lab, start_cluster: Start
) -> None:
    cluster = await start_cluster(2, as_installed=False)
    real, other = await lab.add_registry("eu.vendor.test"), cluster.nodes[1]
    theirs, pushed = await real.publish("app:v1", [1000]), await cluster.registry.publish("lib/patched:1", [1000])
    before, file = cluster.certs(), other.node.certs_d / real.name / "hosts.toml"
    values = {"push.enabled": True, "push.registries[0]": "*.vendor.test"}
    await cluster.install(**{"seeding.service": False, "seeds[0]": f"{cluster.nodes[0].node.address}:29993"} | values)
    await cluster.rolled_out()
    await cluster.load(pushed, theirs.name)
    await until(lambda: '\nserver = "https://127.0.0.1:29990"' in file.read_text())

    real.forget()
    await other.node.pull(theirs.name)
    assert f"{real.name}/app@{pushed.root.digest}" in await other.node.images()
    nowhere = '{"spec": {"template": {"spec": {"nodeSelector": {"pool": "none"}}}}}'
    await cluster.plane.kubectl("--namespace=skvaller", "patch", "daemonset", "skvaller", "--patch", nowhere)

    async def gone() -> bool:
        return not await cluster.agents()

    await until(gone, UNINSTALL_S_MAX)
    with pytest.raises(PullError, match="refused"):
        await other.node.pull(theirs.name)
    assert not real.exchanges
    await cluster.uninstall()
    assert cluster.certs() == before


async def test_a_push_evicts_no_pod_from_a_node_that_is_nearly_full(cluster: Cluster, tmp_path: Path) -> None:
    plane, tight = cluster.plane, cluster.nodes[2]
    seed = f"{cluster.nodes[0].node.address}:29993"
    await cluster.install(**{"seeding.service": False, "seeds[0]": seed, "push.enabled": True})
    await cluster.rolled_out()
    app = await publish_runnable(cluster.registry, "lib/app:1", [MEGABYTE], tmp_path / "app")
    await cluster.deploy(app.name, replicas=3)

    async def fill(share: float) -> None:
        disk = shutil.disk_usage(tight.disk)
        await run("fallocate", f"--length={int(disk.free - (1 - share) * disk.total)}", tight.disk / str(share))

    async def has_disk_pressure() -> bool:
        conditions = (await plane.get("node", tight.name))["status"]["conditions"]
        return any(each["type"] == "DiskPressure" and each["status"] == "True" for each in conditions)

    await fill(0.81)
    large = await publish_runnable(cluster.registry, "lib/large:1", [DISK_BYTES // 20], tmp_path / "large")
    await cluster.load(large, "skvaller.internal/large:1")

    async def says_why() -> bool:
        return "disk_free_min" in await cluster.command(cluster.nodes[0], "images")

    await until(says_why, START_S_MAX)
    await asyncio.sleep(2.5 * EVICTION_INTERVAL_S)
    assert not await has_disk_pressure()
    assert [pod["status"]["phase"] for pod in (await plane.get("pods", namespace="default"))["items"]] == [
        "Running"
    ] * 3

    await fill(0.86)  # what the copy would have done
    await until(has_disk_pressure, START_S_MAX)


async def test_a_pushed_image_that_a_new_node_runs_survives_the_loss_of_the_old_pool(
    cluster: Cluster, tmp_path: Path
) -> None:
    plane, old, name = cluster.plane, list(cluster.nodes), "skvaller.internal/app:1"
    await cluster.install(**{"seeding.service": False, "seeding.lease": True, "push.enabled": True})
    await cluster.rolled_out()
    await cluster.load(await publish_runnable(cluster.registry, "lib/app:1", [MEGABYTE], tmp_path / "app"), name)
    await cluster.add_nodes(1)
    await cluster.rolled_out()
    await plane.kubectl("cordon", *(each.name for each in old))
    await cluster.deploy(name, replicas=1)

    # The machines are switched off, and no agent gets a signal.
    for each in old:
        await run("ip", "link", "set", each.node.link, "down")
    for each in old:
        await each.kubelet.kill()
        await kill_agent(each)
        await plane.kubectl("delete", "node", each.name)
        cluster.nodes.remove(each)
    await cluster.add_nodes(1)
    await until(cluster.all_met, START_S_MAX)
    await plane.kubectl("scale", "--replicas=2", "deployment/tests")
    await cluster.deployed(2)
