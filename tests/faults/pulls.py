"""The ways to pull a blob. Each of them must survive any single fault."""

import asyncio
import os
from contextlib import ExitStack, aclosing
from dataclasses import dataclass
from typing import TYPE_CHECKING
from unittest.mock import patch

from mirror.core.content.gaps import PieceMap
from mirror.p2p.transfers.relay import Relay
from mirror.p2p.transfers.single_flight import Transfers
from tests.faults.scene import LARGE_MANIFEST_BYTES, MANIFEST_BYTES, Agent, Scene, ask
from tests.support.eager_ranges import EAGER_RANGES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

COPIED, HASHED, STREAMED = 20_000, 300_000, 8_400_000
"""Sizes of a blob that is sent with the headers, one that is hashed before its first byte, and one that is streamed."""
SLOW_BYTES = 120_000


@dataclass(frozen=True)
class Way:
    """One way to pull a blob of `size` bytes. `prepare` runs first, and faults are injected only during `pull`."""

    name: str
    size: int
    subject: str
    """The name of the agent that pulls."""
    prepare: Callable[[Scene, str], Awaitable[None]]
    pull: Callable[[Scene, Agent, str], Awaitable[None]]


async def nothing(scene: Scene, path: str) -> None:
    """Prepare nothing, so that only the registry has the blob."""


def held_by(name: str) -> Callable[[Scene, str], Awaitable[None]]:
    """Put the blob into the store of the agent `name`."""

    async def prepare(scene: Scene, path: str) -> None:
        await scene.place(getattr(scene, name), path)

    return prepare


def forgotten_by(name: str) -> Callable[[Scene, str], Awaitable[None]]:
    """Put the blob into the store of the agent `name`, outside the page cache and with an old access time."""

    async def prepare(scene: Scene, path: str) -> None:
        agent = getattr(scene, name)
        await scene.place(agent, path)
        file = agent.files / path.rpartition(":")[2]
        with file.open("rb+") as opened:
            os.fsync(opened.fileno())
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        os.utime(file, (0, file.stat().st_mtime))

    return prepare


async def whole(scene: Scene, agent: Agent, path: str) -> None:
    """Pull with one reader."""
    await scene.pull(agent, path)


async def touched(scene: Scene, agent: Agent, path: str) -> None:
    """Open the blob's file for writing, which makes the agent check it again, and then pull."""
    os.close(os.open(agent.files / path.rpartition(":")[2], os.O_RDWR))
    await scene.pull(agent, path)


async def several(scene: Scene, agent: Agent, path: str) -> None:
    """Pull with three readers at once."""
    await asyncio.gather(*(scene.pull(agent, path) for _ in range(3)))


async def together(scene: Scene, agent: Agent, path: str) -> None:
    """Pull on both nodes at once, so that one leads and the other follows."""
    await asyncio.gather(*(scene.pull(each, path) for each in (agent, scene.keeper, scene.runtime)))


async def slowly_together(scene: Scene, agent: Agent, path: str) -> None:
    """Pull on both nodes while the first bytes arrive slowly, so that the follower reads a growing file."""
    with patch.object(scene.registry, "slow_bytes", SLOW_BYTES), patch("mirror.p2p.transfers.transfer.GATHER_S", 0.05):
        await together(scene, agent, path)


async def over_several_connections(scene: Scene, agent: Agent, path: str) -> None:
    """Pull on both nodes while the leader downloads parallel ranges."""
    with ExitStack() as stack:
        for name, value in (EAGER_RANGES | {"mirror.upstream.blob_url.RETRY_S": 0.01}).items():
            stack.enter_context(patch(name, value))
        stack.enter_context(patch("mirror.upstream.ranges.Downloads.should_split", return_value=True))
        stack.enter_context(patch.object(scene.registry, "pause_s", 0.005))
        await together(scene, agent, path)


async def half_ingested(scene: Scene, path: str) -> None:
    """Put the first half of the blob into a containerd ingest file that does not grow."""
    ingest, data = scene.runtime.directory / "ingest" / "one", scene.registry.objects[path]
    ingest.mkdir(parents=True, exist_ok=True)
    (ingest / "ref").write_text(f"k8s.io/1/layer-{path.rpartition('/')[2]}")
    (ingest / "data").unlink(missing_ok=True)
    (ingest / "data").write_bytes(data[: len(data) // 2])


async def through_a_window(scene: Scene, agent: Agent, path: str) -> None:
    """Pull through a spool window that moves and then spills to disk. A late reader gets the start from the ingest
    file.
    """
    with (
        patch.multiple("mirror.p2p.transfers.single_flight", WINDOW_FROM_BYTES=2**20, MEMORY_FILE_BYTES=2**20),
        patch.multiple("mirror.p2p.transfers.spool", MEMORY_FILE_BYTES=2**20, MEMORY_PUNCH_BYTES=2**17),
        patch("mirror.p2p.transfers.spool_window.HELD_UP_S", 0.05),
        patch.multiple("mirror.p2p.transfers.transfer", CLIENT_BYTES=1, LINGER_S=0.5),
    ):
        await scene.pull(agent, path)
        await scene.pull(agent, path, start=1)


async def held_and_half_ingested(scene: Scene, path: str) -> None:
    """Put the blob into the peer's store, and its first half into a containerd ingest file."""
    await scene.place(scene.keeper, path)
    await half_ingested(scene, path)


async def from_a_peer_through_a_window(scene: Scene, agent: Agent, path: str) -> None:
    """Pull from a holder as a follower does: without a relay, and in many writes."""
    with (
        patch("mirror.p2p.peers.upload_slots._marking_only_reader", lambda _blob, _reader, send: send),
        patch("mirror.p2p.transfers.writer.BATCH_BYTES", 2**18),
    ):
        await through_a_window(scene, agent, path)


async def by_tag(scene: Scene, agent: Agent, path: str) -> None:
    """Resolve a tag as a runtime does, so that the agent fetches the manifest and the blob early. Then pull both."""
    image, tag = scene.registry.put_image(path), f"manifests/v{scene.number}"
    scene.registry.objects[tag] = scene.registry.objects[image]
    await ask(agent.port, tag, read_bytes=0, client="containerd/2.1.9", method="HEAD")
    await asyncio.sleep(0.05)
    for each in (image, path):
        await scene.pull(agent, each)


async def as_images(scene: Scene, agent: Agent, path: str) -> None:
    """Pull on both nodes after they learned the blob's size from a manifest. The follower gets it in pieces."""
    image = scene.registry.put_image(path)
    for each in (scene.keeper, scene.runtime):
        await scene.pull(each, image)
    with patch.object(PieceMap, "wanted", True):
        await together(scene, agent, path)


async def as_image(scene: Scene, agent: Agent, path: str) -> None:
    """Pull on one node that knows the blob's size, so that it gets the blob in pieces from a holder."""
    await scene.pull(agent, scene.registry.put_image(path))
    with patch.object(PieceMap, "wanted", True):
        await scene.pull(agent, path)


async def as_image_alone(scene: Scene, agent: Agent, path: str) -> None:
    """Pull on one node that knows the blob's size, while no other node wants the blob."""
    await scene.pull(agent, scene.registry.put_image(path))
    await scene.pull(agent, path)


async def followed(scene: Scene, agent: Agent, path: str) -> None:
    """Pull as the only reader until another node requests the blob, which moves the reader to a shared transfer."""
    relay, chunks, asking = Transfers._relay, Relay.chunks, []

    async def follow(transfers, request):
        if content := await transfers.follow(request):
            await content.body.aclose()

    def asked_at_once(transfers, request, *rest):
        if not asking:
            asking.append(asyncio.create_task(follow(transfers, request)))
        return relay(transfers, request, *rest)

    async def after_that(body):
        await asyncio.gather(*asking)
        async with aclosing(chunks(body)) as given:
            async for piece in given:
                yield piece

    with patch.object(Transfers, "_relay", asked_at_once), patch.object(Relay, "chunks", after_that):
        await as_image_alone(scene, agent, path)


async def in_ranges(scene: Scene, agent: Agent, path: str) -> None:
    """Pull four ranges at once."""
    size = len(scene.registry.objects[path])
    starts = range(0, size, size // 4 + 1)
    await asyncio.gather(*(scene.pull(agent, path, min(start + starts.step, size), start) for start in starts))


async def resumed(scene: Scene, agent: Agent, path: str) -> None:
    """Disconnect a third of the way in, and then pull the rest."""
    answer = await ask(agent.port, path, read_bytes=len(scene.registry.objects[path]) // 3)
    assert answer.status not in {200, 206} or scene.registry.objects[path].startswith(answer.body)
    await scene.pull(agent, path, start=len(answer.body) if answer.status == 200 else 0)


WAYS = (
    [
        Way(f"{name}, {size} bytes", size, subject, prepare, pull)
        for size in (COPIED, HASHED, STREAMED)
        for name, subject, prepare, pull in (
            ("from the own layout", "keeper", held_by("keeper"), whole),
            ("from the disk", "keeper", forgotten_by("keeper"), whole),
            ("from the own containerd", "runtime", held_by("runtime"), whole),
            ("from the own containerd, touched", "runtime", held_by("runtime"), touched),
            ("from a peer with a layout", "runtime", held_by("keeper"), whole),
            ("from a peer with containerd", "keeper", held_by("runtime"), whole),
            ("from the registry into the spool", "runtime", nothing, whole),
            ("from the registry into the layout", "keeper", nothing, whole),
            ("leader and follower", "runtime", nothing, together),
            ("several readers", "runtime", nothing, several),
            ("several readers of a layout", "keeper", nothing, several),
            ("several readers, from a peer", "runtime", held_by("keeper"), several),
            ("in ranges", "runtime", nothing, in_ranges),
            ("in ranges, from a peer", "runtime", held_by("keeper"), in_ranges),
            ("resumed", "runtime", nothing, resumed),
            ("resumed, from the own layout", "keeper", held_by("keeper"), resumed),
        )
    ]
    + [
        Way(f"a manifest {name}, {size} bytes", size, subject, prepare, whole)
        for size in (MANIFEST_BYTES, LARGE_MANIFEST_BYTES)
        for name, subject, prepare in (
            ("from the disk", "keeper", forgotten_by("keeper")),
            ("from the own containerd", "runtime", held_by("runtime")),
            ("from a peer", "runtime", held_by("keeper")),
            ("from the registry", "keeper", nothing),
        )
    ]
    + [
        Way("in pieces, from a peer with a layout", STREAMED, "runtime", held_by("keeper"), as_image),
        Way("in pieces, from a peer with containerd", STREAMED, "keeper", held_by("runtime"), as_image),
        Way("straight on, from a peer with a layout", STREAMED, "runtime", held_by("keeper"), as_image_alone),
        Way("straight on, then followed", STREAMED, "runtime", held_by("keeper"), followed),
        Way("in pieces, leader and follower", STREAMED, "runtime", nothing, as_images),
        Way("slowly, leader and follower", STREAMED, "runtime", nothing, slowly_together),
        Way("over several connections", STREAMED, "runtime", nothing, over_several_connections),
        Way("through a window", STREAMED, "runtime", half_ingested, through_a_window),
        Way("a follower's window", STREAMED, "runtime", held_and_half_ingested, from_a_peer_through_a_window),
        Way("fetched early, into memory", COPIED, "runtime", nothing, by_tag),
        Way("fetched early, into the spool", HASHED, "runtime", nothing, by_tag),
        Way("fetched early, into the layout", COPIED, "keeper", nothing, by_tag),
    ]
)
