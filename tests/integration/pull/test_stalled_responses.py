"""containerd against an agent whose connection to the registry is lost in the middle of a layer."""

import asyncio
import re
from functools import partial

from mirror.pull.oci_api.stalled_responses import REASON
from mirror.upstream.hangs import MADE_UP_PREFIX as PREFIX
from tests.integration.agents import ROUTER_PORT, Agent
from tests.lab.process import run
from tests.lab.registry import Login
from tests.waiting import until

LOGIN = ("me", "secret")
LAYER_BYTES, LOST_AFTER_BYTES, RANGE_BYTES = 24_000_000, 10_000_000, 4_000_000
HANG_S = 180


async def filter_input(node, rule):
    """Make this the node's only rule for incoming packets."""
    chain = f"chain down {{ type filter hook input priority 0; {rule}; }}"
    await node.run("nft", f"add table ip lost; delete table ip lost; table ip lost {{ {chain}; }}")


async def downloading_port(node, registry):
    """The local port of the connection that has received most of what may pass, or None."""
    connections = await node.run("ss", "-HtniO", "dst", registry.address)
    found = re.findall(rf"{node.address}:(\d+) .*bytes_received:(\d+)", connections)
    return next((port for port, received in found if int(received) > 0.9 * LOST_AFTER_BYTES), None)


def has_probed_twice(node, registry):
    return sum(PREFIX in each.path and each.client == f"skvaller {node.address}" for each in registry.exchanges) >= 2


async def is_closed(node, port):
    return not await run("ss", "-Htn", "dst", f"{node.address}:{port}")


async def test_a_stalled_layer_moves_to_the_registry_once_only_the_runtime_reaches_it(lab):
    """The registry is protected. One of the two runtimes downloads in parallel ranges."""
    registry, nodes = await lab.add_registry("private.test", Login(*LOGIN)), await lab.add_nodes(2)
    image = await registry.publish("team/app:v1", [LAYER_BYTES])
    (rules := lab.directory / "rules.toml").write_text('[registries."private.test"]\nauthorize = "upstream"\n')
    nodes[1].configure(concurrent_layer_fetch_buffer=RANGE_BYTES)
    await nodes[1].containerd.restart()
    await nodes[1].ready()
    agents = [
        Agent(node, f"{node.address}:{ROUTER_PORT}", [], ("--registries-dir", node.certs_d, "--config", rules))
        for node in nodes
    ]
    await asyncio.gather(*(agent.configure_containerd() for agent in agents))
    await asyncio.gather(*(agent.start() for agent in agents))
    for node in nodes:
        await filter_input(node, f"tcp sport {registry.address.split(':')[1]} quota over {LOST_AFTER_BYTES} bytes drop")

    async with asyncio.TaskGroup() as tasks:
        pulls = [tasks.create_task(node.pull(image.name, auth=LOGIN, timeout_s=HANG_S)) for node in nodes]
        ports = {node: await until(partial(downloading_port, node, registry)) for node in nodes}

        # The storage fails for every client while the API answers. A pull that the agent ended now would fail.
        with registry.refusing(503, {}, only=".*/blobs/"):
            for node in nodes:
                await filter_input(node, f"tcp dport {ports[node]} drop")
            for node in nodes:
                await until(partial(has_probed_twice, node, registry), HANG_S)
            assert not any(pull.done() for pull in pulls)

        with registry.refusing(503, {}, "skvaller"):
            await asyncio.wait(pulls)

    for node in nodes:  # the registry cannot close a connection that has unsent bytes
        await filter_input(node, f"tcp dport {ports[node]} reject with tcp reset")
    for node in nodes:
        await until(partial(is_closed, node, ports[node]), HANG_S)
    [layer] = image.layers()
    for agent in agents:
        assert agent.node.content() == image.objects()
        assert REASON in agent.process.log()
        direct = [each for each in registry.exchanges if each.client == f"containerd {agent.node.address}"]
        assert {each.status for each in direct if str(layer) in each.path} - {401} == {206}
