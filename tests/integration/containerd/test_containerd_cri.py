"""The CRI client on a real containerd: images, and pulls under a lease."""

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

from mirror.stores.containerd import client, cri
from tests.lab.process import run

if TYPE_CHECKING:
    from tests.lab import Lab

NAMESPACE = "k8s.io"
LEASE = "skvaller-test"


async def test_a_pull_under_a_lease_is_found_by_a_kubelet_and_leaves_nothing_else(lab: Lab) -> None:
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    image = await registry.publish("lib/app:v1", [100_000, 200_000])
    async with cri.connect(node.socket) as runtime, client.connect(node.socket) as containerd:
        assert not await runtime.has(image.name)
        with pytest.raises(cri.PullError, match="lease"):
            await runtime.pull(image.name, None, LEASE, 60)
        await containerd.create_passing_lease(NAMESPACE, LEASE, {"what": "app"}, time.time() + 3600)
        await runtime.pull(image.name, None, LEASE, 60)
        assert await runtime.has(image.name)
        assert [(each.tags, len(each.digests)) for each in await runtime.images()] == [((image.name,), 1)]
        assert await runtime.containers() == []
        assert (await containerd.leases(NAMESPACE))[LEASE]["what"] == "app"
        await containerd.delete_lease(NAMESPACE, LEASE)
        assert LEASE not in await containerd.leases(NAMESPACE)
        await containerd.create_passing_lease(NAMESPACE, LEASE, {}, time.time() + 3600)
        with pytest.raises(cri.PullError) as refusal:
            await runtime.pull("registry.test/lib/app:missing", None, LEASE, 60)
        assert refusal.value.is_missing


async def test_a_cancelled_pull_resumes_where_it_stopped(lab: Lab) -> None:
    registry = await lab.add_registry()
    (node,) = await lab.add_nodes(1)
    image = await registry.publish("lib/app:v1", [30_000_000])
    limit = ("tbf", "rate", "200mbit", "burst", "64kb", "latency", "50ms")
    await run("tc", "qdisc", "add", "dev", node.link, "root", *limit)
    async with cri.connect(node.socket) as runtime, client.connect(node.socket) as containerd:
        await containerd.create_passing_lease(NAMESPACE, LEASE, {}, time.time() + 3600)
        with suppress(TimeoutError):
            await asyncio.wait_for(runtime.pull(image.name, None, LEASE, 60), 0.5)
        assert not await runtime.has(image.name)
        await runtime.pull(image.name, None, LEASE, 60)
        assert await runtime.has(image.name)
    assert registry.bytes_sent() < 1.3 * image.size()
