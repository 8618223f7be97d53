"""Delays every packet between lab nodes and their registries, so that handshakes and TCP's slow start count.

Many kernels lack netem. So each node gets a pair of TUN devices, and this module's program passes the packets on.
"""

import fcntl
import heapq
import os
import select
import struct
import subprocess
import sys
import time
from contextlib import ExitStack, asynccontextmanager

from tests.lab.process import run

BYTES_PER_S = 500e6 / 8
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
FLAGS = 0x0001 | 0x1000 | 0x4000  # IFF_TUN, IFF_NO_PI, IFF_VNET_HDR
OFFLOADS = 0x01 | 0x02  # checksums and segmentation, which keep the packets few enough for Python


@asynccontextmanager
async def delayed(lab, round_trip_ms: float):
    """Within this block, the lab's gateway is that far from all its present nodes."""
    with ExitStack() as stack:
        descriptors = []
        for node in lab.nodes:
            outer, inner = f"{node.link}o", f"{node.link}i"
            for name in (outer, inner):
                descriptors.append(descriptor := os.open("/dev/net/tun", os.O_RDWR))
                stack.callback(os.close, descriptor)
                fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), FLAGS))
                fcntl.ioctl(descriptor, TUNSETOFFLOAD, OFFLOADS)
            await run("ip", "link", "set", inner, "netns", node.namespace)
            for on, name, here, there in (
                (run, outer, lab.gateway, node.address),
                (node.run, inner, node.address, lab.gateway),
            ):
                await on(*f"ip link set {name} up txqueuelen 9000".split())
                await on(*f"ip route add {there} dev {name} src {here} congctl reno initcwnd 30".split())
        command = [sys.executable, "-m", __name__, str(round_trip_ms / 2000), *map(str, descriptors)]
        stack.callback(stack.enter_context(subprocess.Popen(command, pass_fds=descriptors)).kill)
        yield


def forward(delay_s: float, descriptors: list[int]) -> None:
    """Pass packets between the two devices of each pair, at `BYTES_PER_S` in each direction."""
    other = {each: descriptors[number ^ 1] for number, each in enumerate(descriptors)}
    free_at, queue = dict.fromkeys(descriptors, 0.0), []
    while True:
        wait_s = max(0, queue[0][0] - time.monotonic()) if queue else None
        for source in select.select(descriptors, [], [], wait_s)[0]:
            packet = os.read(source, 70_000)
            free_at[source] = max(free_at[source], time.monotonic()) + len(packet) / BYTES_PER_S
            heapq.heappush(queue, (free_at[source] + delay_s, other[source], packet))
        while queue and queue[0][0] <= time.monotonic():
            os.write(*heapq.heappop(queue)[1:])


if __name__ == "__main__":
    forward(float(sys.argv[1]), [*map(int, sys.argv[2:])])
