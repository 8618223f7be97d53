"""One holder gets `--size` requests of different peers at once. A tenth of them read a large layer slowly.

The peers are connections of this process, with TLS and the cluster's secret. One that is refused asks again, as an
agent does that finds no other source. The slow ones are there first, and stay to the end. Meanwhile a real node pulls
the holder's image in an outage. That pull and all fast peers must get their bytes.
"""

import asyncio
import random
import time
from collections import Counter
from statistics import median

import aiohttp

from gossip import ClusterSecret
from mirror.core.oci import Digest
from mirror.p2p.cluster.index import _target
from mirror.p2p.cluster.members import Target
from mirror.p2p.peers.headers import MAC_HEADER, READER_HEADER, WAITED_HEADER
from mirror.p2p.peers.identity import fingerprint_context
from mirror.p2p.peers.mac import KEY_LABEL, PeerMac
from tests.benchmark.figures import figure
from tests.benchmark.tenfold.images import publish
from tests.benchmark.tenfold.pulls import Cost, errors, hold, pull
from tests.integration.agents import PEER_PORT, SECRET, observer
from tests.integration.ordinary import OrdinaryCluster
from tests.waiting import until

NODES = 2
SIZE = 1000
SMALL_LAYERS = [1_000_000] * 10
LARGE_LAYERS = [30_000_000] * 3
SLOW_BYTES_PER_S = 100_000
RETRY_S = 3.0
"""The mean pause after a refusal."""
HEAD_START_S = 10.0
PATIENCE_S = 120.0


async def play(cluster: OrdinaryCluster, size: int) -> list[str]:
    holder, other = cluster.agents
    image = publish(cluster.registry, "app", SMALL_LAYERS + LARGE_LAYERS)
    await hold(holder, [image])
    async with observer(cluster.lab) as member:
        target = _target(await until(lambda: member.member(holder.node.name)))
    await cluster.registry.front.start(503)
    layers = list(image.layers())
    small, large = layers[: len(SMALL_LAYERS)], layers[len(SMALL_LAYERS) :]
    connector = aiohttp.TCPConnector(limit=0, ssl=fingerprint_context())
    url = f"https://{holder.node.address}:{PEER_PORT}"
    cost = Cost(holder)
    async with aiohttp.ClientSession(url, connector=connector, timeout=aiohttp.ClientTimeout()) as session:
        peers = _Peers(session, target, cluster.registry.name)
        slow = [asyncio.create_task(peers.get(f"slow-{n}", large[n % len(large)], _sip)) for n in range(size // 10)]
        await asyncio.sleep(HEAD_START_S)
        began = time.monotonic()
        fast = [
            asyncio.create_task(peers.get(f"fast-{n}", small[n % len(small)], _gulp)) for n in range(size - len(slow))
        ]
        pulling = asyncio.create_task(pull(other.node, image.name))
        served, waiting = await asyncio.wait(fast, timeout=PATIENCE_S)
        pulled = await pulling
        for task in (*slow, *waiting):
            task.cancel()
        await asyncio.wait([*slow, *fast])
    if seconds := [each.result() - began for each in served]:
        figure("half of the fast peers are served after", median(seconds), "s")
        figure("the last one", max(seconds), "s")
    figure("the real node's pull", pulled.ended_at - began, "s")
    print("answers:", dict(peers.answers))
    cost.print("the holder")
    return errors([pulled]) + ([f"{len(waiting)} fast peers got nothing in {PATIENCE_S:.0f} s"] if waiting else [])


class _Peers:
    def __init__(self, session: aiohttp.ClientSession, target: Target, registry: str) -> None:
        self.answers: Counter[int | str] = Counter()
        self._session = session
        self._target = target
        self._registry = registry
        self._mac = PeerMac(*ClusterSecret(SECRET).derive_all(KEY_LABEL))

    async def get(self, name: str, layer: Digest, read) -> float:
        """Ask for a layer until it has arrived, and return the time."""
        path = f"/v2/team/app/blobs/{layer}?ns={self._registry}"
        headers = {READER_HEADER: name, MAC_HEADER: self._mac.sign(self._target, "GET", path, "")}
        rng = random.Random(name)
        began = time.monotonic()
        while True:
            headers[WAITED_HEADER] = str(int(time.monotonic() - began))
            try:
                async with self._session.get(path, headers=headers) as response:
                    self.answers[response.status] += 1
                    if response.status == 200:
                        assert layer.matches(await read(response)), f"{name} got wrong bytes"
                        return time.monotonic()
                    await response.read()
            except aiohttp.ClientError as error:
                self.answers[type(error).__name__] += 1
            await asyncio.sleep(rng.uniform(0, 2 * RETRY_S))


async def _gulp(response: aiohttp.ClientResponse) -> bytes:
    return await response.read()


async def _sip(response: aiohttp.ClientResponse) -> bytes:
    data = bytearray()
    async for chunk in response.content.iter_chunked(SLOW_BYTES_PER_S):
        data += chunk
        await asyncio.sleep(len(chunk) / SLOW_BYTES_PER_S)
    return bytes(data)
