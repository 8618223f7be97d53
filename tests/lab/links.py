"""Limits the rate of a node's link."""

from tests.lab.node import Node
from tests.lab.process import run


async def limit(node: Node, mbit: int) -> None:
    """Limit the node's link to `mbit` in each direction. The registry on the other side has no limit of its own.

    The node sends with Reno, because a BBR flow may starve next to others in a queue without fair scheduling.
    """
    await node.run("sysctl", "-qw", "net.ipv4.tcp_congestion_control=reno")
    rate = ("root", "tbf", "rate", f"{mbit}mbit", "burst", "256kb", "latency", "100ms")
    await run("tc", "qdisc", "replace", "dev", node.link, *rate)
    await node.run("tc", "qdisc", "replace", "dev", "eth0", *rate)
