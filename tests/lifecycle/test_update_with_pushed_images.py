"""Agents of the last release are updated one after another, while the other nodes pull pushed and private images."""

import asyncio
import json

import pytest

from tests.integration.agents import ROOT, ROUTER_PORT, Agent, all_joined
from tests.integration.ordinary import LAST_RELEASE, code_of
from tests.lab.images import HERE, build
from tests.lab.links import limit
from tests.lab.registry import Login
from tests.waiting import until

NODES, LASTING = 6, 2
MBIT = 50
LAYERS = [12_000_000]
LOGIN = ("me", "secret")


def names_in(push_dir):
    return {file.name for folder in ("records", "extra") for file in (push_dir / folder).iterdir()}


@pytest.mark.timeout(900)
async def test_no_pull_fails_and_each_pushed_image_outlasts_the_workers(lab):
    registry, nodes = await lab.add_registry("private.test", Login(*LOGIN)), await lab.add_nodes(NODES)
    logins = lab.directory / "logins.json"
    logins.write_text(json.dumps({"auths": {registry.address: {"username": LOGIN[0], "password": LOGIN[1]}}}))
    pushed = {}

    async def start(node):
        flags = (
            *("--prefetch-copies=2", f"--prefetch-copies-nodes={','.join(each.name for each in nodes[:LASTING])}"),
            *("--push=true", f"--push-dir={node.directory / 'pushed'}", "--prefetch-rollouts=true"),
            *(f"--registry-auth-file={logins}", "--disk-free-min=0"),
        )
        seeds = ",".join(f"{each.address}:{ROUTER_PORT}" for each in nodes)
        agent = Agent(node, seeds, [registry], flags, code_of(LAST_RELEASE))
        await agent.start()
        await agent.configure_containerd()
        await limit(node, MBIT)
        return agent

    async def push(agent, layers):
        name, layout = f"skvaller.internal/app{len(pushed)}:1", lab.directory / f"app{len(pushed)}"
        pushed[name] = build(layout, "built", name, layers, [HERE]).digest
        await agent.command("load", str(layout), f"--name={name}", f"--secret-file={agent.node.directory / 'secret'}")
        return name

    async def pull(node, name, digest, auth=None):
        await node.pull(name, auth=auth)
        assert str(digest) in (await node.ctr("images", "list", f'name=="{name}"')).split()

    agents = await asyncio.gather(*map(start, nodes))
    await all_joined(agents)
    for agent in agents:
        await push(agent, [1000])  # no runtime pulls this one before the end
        name = await push(agent, LAYERS)
        private = await registry.publish("team/app:stable", [LAYERS[0] + len(pushed)])
        others = [node for node in nodes if node is not agent.node]  # a pushed image needs the node's own agent
        await asyncio.gather(
            agent.update(ROOT),
            *(pull(node, name, pushed[name]) for node in others),
            *(pull(node, private.name, private.pinned.partition("@")[2], LOGIN) for node in others),
        )
        await all_joined(agents)

    for copies in (node.directory / "pushed" for node in nodes[:LASTING]):
        await until(lambda copies=copies: len(names_in(copies)) == len(pushed))
    await asyncio.gather(*(agent.process.kill() for agent in agents[LASTING:]))
    for node in nodes[:LASTING]:
        for name, digest in pushed.items():
            await pull(node, name, digest)
