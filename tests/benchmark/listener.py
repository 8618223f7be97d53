"""Runs only the agent's client listener as a process, for benchmarks to measure.

    python -m tests.benchmark.listener PORT LAYOUT [PEER_URL]

It serves from the image layout in LAYOUT. With a peer's URL it relays everything from that peer and stores nothing.
The port serves both TLS and plain HTTP.
"""

import gc
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

import uvloop

from mirror.core.disk import DiskGuard
from mirror.core.http_server.listener import HttpServer
from mirror.core.http_server.tls_transport import Schemes
from mirror.core.key_pair import KeyPair
from mirror.stores.oci_layout import OciLayout
from tests.support.fake_edges import MemoryStore
from tests.support.fakes import FakeRegistry
from tests.support.nodes import OPEN, cluster_in


async def main(port: int, layout: Path, *peers_urls: str) -> None:
    """Serve until the process is ended."""
    with TemporaryDirectory() as directory:
        async with cluster_in(Path(directory), FakeRegistry(objects={})) as cluster:
            for number, url in enumerate(peers_urls):
                cluster.join(f"peer-{number}", port=urlsplit(url).port).holds = lambda _key: True
            # No runtime commits the blobs, so the agent must not expect that.
            store = MemoryStore(answering_since=None) if peers_urls else OciLayout(layout, 10**12, guard=DiskGuard())
            node = await cluster.add(store=store, policy=OPEN, real_link=True, spool_bytes_max=0)
            context = KeyPair.generate(["127.0.0.1"]).server_context()
            schemes = Schemes(lambda: context, accepts_plain=True)
            server = HttpServer(
                node.client_app, "127.0.0.1", port, 1, observer=None, schemes=schemes, budget=node.agent.budget
            )
            server.bind()
            gc.freeze()  # as an agent does
            await server.serve()


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1]), Path(sys.argv[2]), *sys.argv[3:]))
