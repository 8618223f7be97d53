"""Drops packets that arrive at a node."""

from tests.lab import Node


async def drop(node: Node, *packets: str) -> None:
    await node.run("iptables", "-A", "INPUT", "-i", "eth0", "-p", "tcp", *packets, "-j", "DROP")
