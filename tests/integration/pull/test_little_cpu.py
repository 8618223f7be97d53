"""Agents that lose most of their CPU while they run, as on a node whose pods become busy."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from mirror.core.cpu import LIMITS_S
from mirror.core.http_server.watchdog import CLOSE_AFTER_S, STARVED_PATIENCE
from tests.integration.agents import ROOT
from tests.integration.ordinary import ordinary_cluster
from tests.lab.control_group import cpu_share
from tests.lab.links import limit
from tests.waiting import until

MB = 1_000_000
STUCK_LOOP = """
import asyncio, sys, time
from mirror.core.http_server.watchdog import Watchdog

async def main():
    Watchdog(asyncio.get_running_loop(), [], print, lambda _lag_s: None).start()
    print(flush=True)
    await asyncio.to_thread(input)
    while True:
        if sys.argv[1] == "sleeps":
            time.sleep(60)

asyncio.run(main())
"""
pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize(("loop", "patience"), [("works", STARVED_PATIENCE), ("sleeps", 1)])
def test_the_watchdog_waits_longer_only_for_a_loop_that_lacks_cpu(loop, patience):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", STUCK_LOOP, loop], cwd=ROOT, text=True, **pipes) as child:
        try:
            child.stdout.readline()
            with cpu_share(child.pid, 0.05):
                print(file=child.stdin, flush=True)
                assert f"silent for {CLOSE_AFTER_S * patience:.0f} s" in child.stderr.readline()
        finally:
            child.kill()


@contextmanager
def without_cpu(agent):
    os.kill(agent.process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(agent.process.pid, signal.SIGCONT)


@pytest.mark.release
async def test_pulls_wait_for_a_holder_without_cpu_only_if_the_runtime_cannot_fall_back(lab):
    async with ordinary_cluster(lab, 3) as cluster:
        holder, *others = cluster.agents
        images = [await cluster.registry.publish(f"team/app{number}:v1", [10 * MB, MB]) for number in range(2)]
        for image in images:
            await holder.pull(image)
        await asyncio.sleep(10)  # agents that have just lagged are patient anyway
        async with cluster.registry.front.failing("refused"), asyncio.TaskGroup() as tasks:
            with without_cpu(holder):
                for agent in others:
                    tasks.create_task(agent.node.pull(images[0].pinned))
                await until(lambda: any("is busy" in agent.process.log() for agent in others))
                await asyncio.sleep(4)
        assert not any("cannot be reached, and" in agent.process.log() for agent in others)
        async with cluster.registry.front.failing("refused", agent_only=True):
            with without_cpu(holder):
                await others[0].node.pull(images[1].pinned)


@pytest.mark.release
async def test_a_node_with_little_cpu_relays_and_no_node_follows_it(lab):
    async with ordinary_cluster(lab, 3) as cluster:
        leader, busy, _ = cluster.agents
        image = await cluster.registry.publish("team/app:v1", [60 * MB])
        cluster.registry.connection_bytes_per_s = 4 * MB
        with cpu_share(busy.process.pid, 0.2):
            await asyncio.sleep(LIMITS_S + 1)
            await cluster.roll_out(image, apart_s=3)
        assert cluster.registry.copies(image) <= 1.05
        await until(lambda: leader.process.log().count("60.0 MB sent to") == 2)


@pytest.mark.release
async def test_a_node_with_a_cpu_limit_joins_the_chain_on_slow_links(lab):
    async with ordinary_cluster(lab, 4) as cluster:
        holder, limited, *_ = cluster.agents
        image = await cluster.registry.publish("team/app:v1", [60 * MB])
        await holder.pull(image)
        cluster.registry.connection_bytes_per_s = MB
        for node in cluster.nodes:
            await limit(node, 40)
        with cpu_share(limited.process.pid, 0.2):
            await asyncio.sleep(LIMITS_S + 1)
            await cluster.roll_out(image, cluster.nodes[1:], apart_s=0)
        assert 60 * MB <= await holder.metric("skvaller_content_bytes_total", face="peer") < 1.5 * 60 * MB
