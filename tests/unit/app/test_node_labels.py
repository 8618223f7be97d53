"""Whole agents follow the labels of their Nodes. `tests/k8s/cluster/test_startup_taint.py` has a real API server."""

import asyncio
import json
from dataclasses import replace

import pytest

from mirror.admin.doctor import Level
from mirror.admin.doctor.cluster_checks import check_zone
from mirror.app.node_labels import create_node_labels
from mirror.p2p.discovery.kubernetes import ApiError
from mirror.p2p.discovery.node_labels import ZONE_LABEL
from mirror.prefetch.node_selection import lasting_members
from tests.unit.admin.doctor.healthy_node import WELL
from tests.unit.push.agents import agents
from tests.waiting import until


class Api:
    def __init__(self):
        self.labels, self.asked, self.error, self.hangs = {}, set(), "", False

    async def cached_node(self, name):
        self.asked.add(name)
        if self.hangs:
            await asyncio.Event().wait()
        if self.error:
            raise ApiError(self.error)
        return {"metadata": {"labels": self.labels.get(name)}}

    async def kubelet_configuration(self, _name):
        raise ApiError("there is no kubelet")


@pytest.fixture(autouse=True)
def api(monkeypatch):
    api = Api()
    monkeypatch.setattr("mirror.p2p.discovery.kubernetes.KubernetesApi", lambda _environment: api)
    for limit in ("MIN", "MAX"):
        monkeypatch.setattr(f"mirror.p2p.discovery.node_labels.POLL_INTERVAL_S_{limit}", 0.02)
    return api


@pytest.fixture
def started(monkeypatch):
    """The `Agent` and the `Sources` of each agent that has started."""
    found = []

    def record(*parts):
        found.append(parts)
        return create_node_labels(*parts)

    monkeypatch.setattr("mirror.app.services.create_node_labels", record)
    return found


def lasting(agent):
    return {each.name: each.zone for each in lasting_members(agent.node, agent.settings)}


async def view(client, name):
    return json.loads((await client.send("GET", f"/-/api/{name}")).body)


@pytest.mark.slow
async def test_late_labels_reach_all_parts_of_the_agent_and_its_peers(tmp_path, api, started):
    async with agents(tmp_path, 2, prefetch_copies_selector="pool=system", prefetch_copies_nodes="n1") as [client, _]:
        (agent, sources), (peer, _) = started
        assert not agent.cluster.roster().zoned
        api.labels["n0"] = {ZONE_LABEL: "a", "pool": "system"}
        await until(lambda: lasting(agent) == lasting(peer) == {"n0": "a", "n1": ""})
        assert agent.cluster.roster().zoned
        assert {agent.metrics.zone, sources.link.ranking.zone, sources.piece_downloader.zone} == {"a"}
        assert [(await view(client, name))["zone"] for name in ("node", "status")] == ["a", "a"]
        api.labels["n0"]["pool"] = "workers"
        await until(lambda: lasting(agent) == lasting(peer) == {"n1": ""})


@pytest.mark.parametrize(
    ("labels", "pool"), [({"karpenter.sh/nodepool": "gpu"}, "karpenter.sh/nodepool=gpu"), ({}, "")]
)
async def test_the_pool_of_a_cloud_identity_is_unknown_until_the_node_is_read(tmp_path, api, started, labels, pool):
    api.error = "forbidden"
    api.labels["n0"] = labels
    async with agents(tmp_path, zone="a", read_node=True, prefetch_provider="/bin/provider"):
        credentials = started[0][1].access.open.credentials
        await until(lambda: api.asked)
        assert credentials.pool is None
        api.error = ""
        await until(lambda: credentials.pool == pool)


async def test_a_configured_zone_wins(tmp_path, api, started):
    api.labels["n0"] = {ZONE_LABEL: "a", "pool": "system"}
    async with agents(tmp_path, zone="rack-1", prefetch_copies_selector="pool"):
        await until(lambda: lasting(started[0][0]) == {"n0": "rack-1"})


@pytest.mark.slow
async def test_an_agent_restarts_with_its_labels_and_serves_while_the_api_server_hangs(tmp_path, api, started):
    api.labels["n0"] = {ZONE_LABEL: "a", "pool": "system"}
    settings, file = {"epoch_file": tmp_path / "epoch", "prefetch_copies_selector": "pool"}, tmp_path / "epoch.labels"
    async with agents(tmp_path, **settings) as [client]:
        await client.push("1", b"layer")
        await until(lambda: file.exists() and file.read_bytes())
    api.hangs = True
    async with agents(tmp_path, **settings) as [client]:
        assert lasting(started[1][0]) == {"n0": "a"}
        assert (await client.send("GET", "/v2/skvaller.internal/app/manifests/1")).status == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("in_cloud", "read_node", "error", "level", "text"),
    [
        (False, False, "", Level.OK, "one zone"),
        (False, True, "", Level.OK, "one zone"),
        (True, False, "", Level.WARNING, "readNode=true"),
        (True, True, "", Level.WARNING, ZONE_LABEL),
        (False, True, "forbidden (403)", Level.WARNING, "cannot read its Node: forbidden (403)"),
    ],
)
async def test_doctor_says_why_there_is_no_zone(tmp_path, monkeypatch, api, *, in_cloud, read_node, error, level, text):
    api.error = error
    if in_cloud:
        monkeypatch.setenv("CHART_EXPECTS_ZONES", "true")
    async with agents(tmp_path, read_node=read_node) as [client]:
        [finding] = check_zone(replace(WELL, agent=await view(client, "node")))
    assert bool(api.asked) == read_node
    assert finding.level is level
    assert text in finding.what + finding.remedy
