"""Helpers for tests with nodes on loopback: settings, a running cluster, and raw ZeroMQ clients."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

import zmq
import zmq.asyncio

from gossip import ClusterSecret, Config, Node
from tests.support.ports import free_ports
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

WAIT_S = 10.0
SECRET = ClusterSecret(b"a secret of tests, of more than thirty-two bytes")
OTHER_SECRET = ClusterSecret(b"another secret, also of more than thirty-two bytes")


def configs(count: int, secret: ClusterSecret | None = None, cluster: str = "test") -> list[Config]:
    """Return settings for nodes that all use the first one as their seed."""
    ports = free_ports(2 * count)
    return [
        Config(
            name=f"node{number}",
            cluster=cluster,
            publish_port=ports[2 * number],
            router_port=ports[2 * number + 1],
            seeds=(f"127.0.0.1:{ports[1]}",),
            secret=secret,
            attributes={"peer_port": str(number)},
        )
        for number in range(count)
    ]


@asynccontextmanager
async def cluster(settings: list[Config]) -> AsyncIterator[list[Node]]:
    """Run nodes, and wait until all know each other. A failure of a node fails the test."""
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node(config)) for config in settings]
        runs = [asyncio.create_task(node.run()) for node in nodes]
        await until(lambda: all(len(node.members()) == len(nodes) - 1 for node in nodes))
        yield nodes
        for run in runs:
            assert not run.done()
            run.cancel()
        await asyncio.gather(*runs, return_exceptions=True)


def listens_to(node: Node, name: str) -> bool:
    """Return whether a member's publications reach a node. Until they do, the node would miss its leave message."""
    link = node._replica.membership.linked.get(name)
    return link is not None and link.sequence > 0


def names(node: Node, key: bytes) -> list[str]:
    return sorted(member.name for member in node.holders(key))


@asynccontextmanager
async def stranger(kind: int, port: int, keys: tuple[bytes, bytes, bytes] | None) -> AsyncIterator[zmq.asyncio.Socket]:
    """Connect a raw socket to a node. `keys` are the server's public key and the client's key pair."""
    context = zmq.asyncio.Context()
    client = context.socket(kind)
    client.linger = 0
    if keys is not None:
        client.curve_serverkey, client.curve_publickey, client.curve_secretkey = keys
    client.connect(f"tcp://127.0.0.1:{port}")
    try:
        yield client
    finally:
        client.close()
        context.term()


def member_keys(secret: ClusterSecret) -> tuple[bytes, bytes, bytes]:
    [(public, private)] = secret.curve_keys()
    return public, public, private
