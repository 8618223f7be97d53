"""A network namespace for each node, with a link of limited rate to the hub, which is this process's namespace.

The hub routes between the nodes. On a bridge, each ARP request would reach every node, which is N³ packets in all.
"""

import ctypes
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

HUB_ADDRESS = "10.9.255.1"
CLONE_NEWNET = 0x40000000
QUEUE_S, QUEUE_BYTES_MIN = 0.02, 500_000
"""How much a link buffers before it drops packets."""

_libc = ctypes.CDLL(None)


class Hub:
    """Configures the current namespace, which must be new. `slowed` says whether the clock will be slowed."""

    def __init__(self, *, slowed: bool) -> None:
        assert not Path("/proc/net/route").read_text().splitlines()[1:], "this network namespace is in use"
        # BBR paces by the real clock, so the nodes use a congestion control that only counts packets.
        self._settings = {
            "ipv4/tcp_congestion_control": "reno",
            "ipv4/ip_forward": "1",
            "ipv6/conf/default/disable_ipv6": "1",
        } | ({"ipv4/tcp_rto_min_us": "1000000"} if slowed else {})
        self.namespace, self.tc = self.configure_namespace()
        _ip(f"address add {HUB_ADDRESS} dev lo")

    def configure_namespace(self) -> tuple[int, subprocess.Popen[bytes]]:
        """Configure the current namespace. Return its descriptor, and a `tc` in it that reads commands."""
        for name, value in self._settings.items():
            with suppress(FileNotFoundError):  # an older kernel
                Path("/proc/sys/net", name).write_text(value)
        _ip("link set lo up")
        tc = subprocess.Popen(["tc", "-batch", "-"], stdin=subprocess.PIPE, bufsize=0)
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY), tc


class Link:
    """One node's namespace and link. Other processes enter the namespace through the file `path`."""

    def __init__(self, hub: Hub, number: int) -> None:
        self.address = f"10.9.{number // 200}.{number % 200 + 1}"
        self._hub, self._device = hub, f"node{number}"
        assert _libc.unshare(CLONE_NEWNET) == 0
        self._namespace, self._tc = hub.configure_namespace()
        _enter(hub.namespace)
        self.path = f"/proc/{self._tc.pid}/ns/net"
        _ip(
            f"link add {self._device} up type veth peer name eth0 netns {self._tc.pid}",
            f"route add {self.address} dev {self._device}",
        )
        with self._inside():
            route = f"route add default via {HUB_ADDRESS} dev eth0 onlink"
            _ip("link set eth0 up", f"address add {self.address} dev eth0", route)

    def socket(self) -> socket.socket:
        """Create a non-blocking TCP socket on this node."""
        with self._inside():
            return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)

    def set_rate(self, bits_per_s: float, factor: float) -> None:
        """Limit both directions to `bits_per_s` on a clock that is slowed by `factor`."""
        queue_bytes = max(QUEUE_BYTES_MIN, bits_per_s / 8 * QUEUE_S)
        rule = f"root tbf rate {bits_per_s / factor:.0f}bit burst 128kb limit {queue_bytes:.0f}"
        for tc, device in ((self._tc, "eth0"), (self._hub.tc, self._device)):
            tc.stdin.write(f"qdisc replace dev {device} {rule}\n".encode())

    def limit(self, bits_per_s: float, *, outgoing: bool) -> None:
        """Limit one direction to a low rate, with a short queue."""
        tc, device = (self._tc, "eth0") if outgoing else (self._hub.tc, self._device)
        tc.stdin.write(
            f"qdisc replace dev {device} root tbf rate {bits_per_s:.0f}bit burst 32k latency 50ms\n".encode()
        )

    def lose_packets(self, percent: int) -> None:
        """Drop this share of the arriving packets. It needs nftables."""
        _ip(f"link set {self._device} gso_max_segs 1")  # otherwise one packet has up to 64 KB
        chain = f"type filter hook input priority 0; iif eth0 numgen random mod 100 < {percent} drop;"
        with self._inside():
            subprocess.run(["nft", f"table ip loss {{ chain input {{ {chain} }}; }}"], check=True)

    def cut(self) -> None:
        """Drop all packets from now on, without any error message to their senders."""
        _ip(f"route replace blackhole {self.address}", f"link set {self._device} down")

    @contextmanager
    def _inside(self) -> Iterator[None]:
        _enter(self._namespace)
        try:
            yield
        finally:
            _enter(self._hub.namespace)


def _enter(namespace: int) -> None:
    assert _libc.setns(namespace, CLONE_NEWNET) == 0


def _ip(*commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
