"""The agent asks its kubelet for the disk thresholds. `tests/k8s/cluster/test_full_disk.py` has a real kubelet."""

import asyncio
import json
import ssl
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import trustme
from aiohttp import web

from mirror.admin.api.disks import answer_disks
from mirror.admin.doctor import diagnose
from mirror.app.kubelet import create_guard, follow_kubelet
from mirror.commands.doctor import finding_lines
from mirror.config.settings.settings import Settings
from mirror.core.disk import Disk, Share
from mirror.p2p.discovery.kubernetes import KubernetesApi
from tests.unit.admin.doctor.healthy_node import WELL
from tests.unit.core.kubelet_disks import DISK, GB, PAGE, configuration
from tests.unit.push.agents import agents
from tests.waiting import until

PLATFORMS_LEVEL, KARPENTERS_LEVEL = 12 * GB, 17 * GB


@pytest.fixture
async def scene(tmp_path, monkeypatch):
    """An agent's settings with `platform: eks`, an API server, and a kubelet with Karpenter's soft eviction."""
    scene = SimpleNamespace(tokens=[], version="v1.33.1-eks-1", status=200, ca=trustme.CA(), may_answer=asyncio.Event())
    scene.configuration = configuration(soft="15%") | {"staticPodURLHeader": {"Authorization": ["a password"]}}
    scene.settings = Settings(name="n0", read_node=True, disk_free_min=Share(12), epoch_file=tmp_path / "epoch")
    scene.may_answer.set()

    async def answer(request):
        if request.path == "/api/v1/nodes/n0":
            status = {
                "nodeInfo": {"kubeletVersion": scene.version},
                "addresses": [{"type": "Hostname", "address": "n0"}, {"type": "InternalIP", "address": "127.0.0.1"}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": scene.port}},
            }
            return web.json_response({"metadata": {}, "status": status})
        scene.tokens.append(request.headers["Authorization"])
        await scene.may_answer.wait()
        return web.json_response({"kubeletconfig": scene.configuration}, status=scene.status, headers={"Location": "/"})

    async def listen(ca, address="127.0.0.1"):
        ca.issue_cert(address).configure_cert(context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        await (runner := web.ServerRunner(web.Server(answer))).setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
        return runner.addresses[0][1]

    for name, text in {"token": b"secret", "namespace": b"skvaller", "ca.crt": scene.ca.cert_pem.bytes()}.items():
        (tmp_path / name).write_bytes(text)
    async with AsyncExitStack() as stack:
        scene.listen, scene.port = listen, await listen(scene.ca)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(await listen(scene.ca)))
        monkeypatch.setenv("CHART_PLATFORM_FREE_MIN", "12%")
        monkeypatch.setattr("mirror.p2p.discovery.kubernetes.KubernetesApi", partial(KubernetesApi, account=tmp_path))
        monkeypatch.setattr(Disk, "of", lambda _: DISK)
        yield scene


@asynccontextmanager
async def following(settings):
    guard = create_guard(settings)
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(follow_kubelet(guard, settings))
        await until(lambda: guard.thresholds or guard.thresholds_error)
        yield guard
        task.cancel()


def level(guard):
    return DISK.free.bytes - guard.available(DISK).bytes


async def doctor(guard, settings):
    facts = replace(WELL, thresholds=(await answer_disks(guard, settings, layout_bytes=lambda: 0)({}))["thresholds"])
    return "\n".join(finding_lines([each for each in diagnose(facts) if each.check == "thresholds"]))


async def test_the_kubelets_thresholds_replace_the_platforms_and_survive_a_restart(scene, tmp_path):
    async with following(scene.settings) as guard:
        assert (level(guard), scene.tokens) == (KARPENTERS_LEVEL, ["Bearer secret"])
        await until(lambda: level(create_guard(scene.settings)) == KARPENTERS_LEVEL)
    assert "password" not in (tmp_path / "epoch.kubelet").read_text()
    for other in ({"name": "a-clone"}, {"read_node": False}):
        assert level(create_guard(replace(scene.settings, **other))) == PLATFORMS_LEVEL
    (tmp_path / "epoch.kubelet").write_text("[")
    assert level(create_guard(scene.settings)) == PLATFORMS_LEVEL


@pytest.mark.parametrize("fault", ["another CA", "another address", "too old"])
async def test_only_a_verified_and_recent_kubelet_gets_the_token(scene, fault):
    if fault == "too old":
        scene.version = "v1.32.9+k3s1"
    else:
        scene.port = await (scene.listen(trustme.CA()) if fault == "another CA" else scene.listen(scene.ca, "n1.test"))
    async with following(scene.settings) as guard:
        assert (level(guard), scene.tokens) == (PLATFORMS_LEVEL, [])
        assert ("Kubernetes 1.33" if fault == "too old" else "certificate") in await doctor(guard, scene.settings)


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"status": 403}, "403"),
        ({"status": 302}, "302"),
        ({"configuration": []}, "malformed"),
        ({"port": None}, "port"),
    ],
)
async def test_the_platforms_values_apply_until_the_kubelet_answers(scene, monkeypatch, fault, reason):
    monkeypatch.setattr("mirror.app.kubelet.POLL_INTERVAL_S_MIN", 0.02)
    healthy = dict(vars(scene))
    vars(scene).update(fault)
    async with following(scene.settings) as guard:
        finding = await doctor(guard, scene.settings)
        assert all(each in finding for each in ("hint ", "88 %, because of the platform's", reason))
        vars(scene).update(healthy)
        await until(lambda: level(guard) == KARPENTERS_LEVEL)
        assert (await doctor(guard, scene.settings)).startswith("ok ")


async def test_doctor_names_the_kubelets_threshold_as_in_the_manual(scene):
    scene.configuration = configuration()
    async with following(scene.settings) as guard:
        assert f"```text\n{await doctor(guard, scene.settings)}\n```" in PAGE.read_text()


async def test_doctor_warns_of_the_operators_value_until_it_is_safe(scene, monkeypatch):
    monkeypatch.delenv("CHART_PLATFORM_FREE_MIN")
    async with following(scene.settings) as guard:
        finding = await doctor(guard, scene.settings)
        assert finding.startswith("warning ")
        assert all(each in finding for each in ("your disk_free_min of 12%", "evictionSoft", "diskFreeMin) to auto"))
    for safe in ("auto", 17 * GB):
        async with following(settings := replace(scene.settings, disk_free_min=safe)) as guard:
            assert (await doctor(guard, settings)).startswith("ok ")


@pytest.mark.slow
async def test_an_agent_serves_while_its_kubelet_hangs(scene, tmp_path):
    async def source():
        return json.loads((await agent.send("GET", "/-/api/disks")).body)["thresholds"]["disk_free_min"]["source"]

    async def follows_the_kubelet():
        return await source() == "kubelet"

    scene.may_answer.clear()
    async with agents(tmp_path, read_node=True, disk_free_min="12%") as [agent]:
        await until(lambda: scene.tokens)
        assert await source() == "platform"
        scene.may_answer.set()
        await until(follows_the_kubelet)
