"""Runs only the agent's client listener as a process, for benchmarks to measure.

    python -m tests.benchmark.listener PORT LAYOUT [PEER_URL]

It serves from the image layout in LAYOUT. With a peer's URL it relays everything from that peer and stores nothing.
"""

from __future__ import annotations

import gc
import random
import sys
import time
from collections.abc import AsyncGenerator
from pathlib import Path

import uvloop
from starlette.middleware import Middleware

from mirror.core.content.source import Content, Request
from mirror.core.disk import DiskGuard
from mirror.core.errors import NotFoundError
from mirror.core.http_server.listener import HttpServer
from mirror.core.observability.metrics import Metrics
from mirror.core.oci import Descriptor, Digest, Repository
from mirror.p2p.cluster.members import Holder, Target
from mirror.p2p.cluster.protection import Protection
from mirror.p2p.peers.quarantine import Quarantine
from mirror.p2p.peers.ranking import PeerRanking
from mirror.p2p.peers.source import Peers
from mirror.p2p.transfers.single_flight import Transfers
from mirror.p2p.transfers.spool import Spool
from mirror.pull.oci_api.endpoints import create_registry
from mirror.pull.oci_api.middleware import LoopbackMiddleware
from mirror.pull.sources import Pull
from mirror.stores import Ingest, Store, StoreEvent
from mirror.stores.oci_layout import OciLayout
from tests.support.gating import admit_all
from tests.support.herds import Listed, lone_herd, nobody_says


class Nothing:
    """An empty source. It serves as the upstream, and as a store that keeps nothing, like containerd's."""

    async def resolve(self, request: Request) -> Descriptor:
        """Raises `NotFoundError`."""
        raise NotFoundError("nothing here")

    async def open(self, request: Request) -> Content:
        """Raises `NotFoundError`."""
        raise NotFoundError("nothing here")

    async def watch(self) -> AsyncGenerator[list[StoreEvent], None]:
        """Yield one empty listing."""
        yield []

    keeps = False
    answering_since = None

    async def ingest(self, request: Request, size: int) -> Ingest | None:
        """Decline to store the object."""
        return None

    async def origins(self, digest: Digest) -> frozenset[Repository]:
        """Report no origins."""
        return frozenset()

    async def referring(self, subject: Digest) -> dict[Digest, bytes]:
        return {}

    async def remember(self, request: Request, digest: Digest) -> None:
        """Do nothing."""


async def main(port: int, layout: Path, *peers_urls: str) -> None:
    """Serve until the process is ended."""
    metrics = Metrics()
    listener = metrics.listener("client")
    index = Listed([Holder(Target(url, "1"), url, "") for url in peers_urls])
    store: Store = Nothing() if peers_urls else OciLayout(layout, 10**12, guard=DiskGuard())
    ranking = PeerRanking("", random.Random(), time.monotonic)
    async with Peers(index, None, ranking, protection=Protection) as peers:
        quarantine = Quarantine(time.monotonic, lambda: None, metrics.quarantine())
        transfers = Transfers(Spool(layout, 0), store, quarantine.blame)
        herd = lone_herd(peers, Nothing(), index)
        pull = Pull(
            store,
            peers,
            Nothing(),
            herd,
            transfers=transfers,
            quarantine=quarantine,
            relayed=nobody_says,
            check=admit_all,
        )
        app = create_registry(pull, listener, [Middleware(LoopbackMiddleware, observer=listener)])
        server = HttpServer(app, "127.0.0.1", port, 1, observer=None)
        server.bind()
        gc.freeze()  # as an agent does
        await server.serve()


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1]), Path(sys.argv[2]), *sys.argv[3:]))
