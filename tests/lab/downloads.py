"""Watches and slows down a node's download of one layer."""

import asyncio
import re
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from tests.lab.images import Image
from tests.lab.node import Node
from tests.lab.process import run


def received(node: Node, image: Image) -> float:
    """The share of an image's only layer that containerd has written."""
    [(layer, size)] = image.layers().items()
    with suppress(OSError):
        for ref in node.content_dir.glob("ingest/*/ref"):
            if layer.hex in ref.read_text():
                return ref.with_name("data").stat().st_size / size
    return float(layer in node.content())


def written_bytes(pid: int) -> int:
    """Return how many bytes a process has written to files, including those deleted before they reached the disk."""
    return int(re.search(r"^write_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text(), re.MULTILINE)[1])


@asynccontextmanager
async def slow_link(node: Node, bytes_per_s: float):
    """Limit the node's link in both directions."""
    # The burst adds to the queue. With a large one, the node would look unreachable instead of slow.
    limit = ("root", "tbf", "rate", f"{bytes_per_s:.0f}bps", "burst", "16kb", "latency", "50ms")
    await run("tc", "qdisc", "replace", "dev", node.link, *limit)
    await node.run("tc", "qdisc", "replace", "dev", "eth0", *limit)
    try:
        yield
    finally:
        await run("tc", "qdisc", "del", "dev", node.link, "root")
        await node.run("tc", "qdisc", "del", "dev", "eth0", "root")


@asynccontextmanager
async def slow_runtime(node: Node, image: Image, bytes_per_s: float):
    """Pause containerd whenever it has written more than this rate allows, as a slow disk would."""

    async def throttle() -> None:
        began, size = time.monotonic(), image.size()
        while True:
            written = received(node, image) * size
            began = began if written else time.monotonic()
            (node.containerd.pause if written > (time.monotonic() - began) * bytes_per_s else node.containerd.resume)()
            await asyncio.sleep(0.01)

    throttling = asyncio.create_task(throttle())
    try:
        yield
    finally:
        throttling.cancel()
        node.containerd.resume()
