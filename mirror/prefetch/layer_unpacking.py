"""Unpacks the layers of an image in order, each as soon as it has arrived, as containerd's own pull does.

A *job* is the prefetch of one image. A *snapshot* is the directory tree into which containerd unpacks a layer.

A pod that wants the same image should wait for the layer that is being unpacked, rather than unpack it again. Two
mechanisms make its pull wait:

- The agent delays its response to the pod's first request. It does so for at most `mirror.prefetch.pods.HOLD_S_MAX`,
  because containerd gives up on a response after 30 s.
- A layer can take longer than that, so the job also opens the image's configuration for writing, which locks it.
  containerd's pull waits for that lock without a time limit, as it would for another pull. The lock is released when
  the layer is unpacked, the unpacking stalls, the job ends or the agent dies.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from mirror.core.errors import UnavailableError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
    from typing import NoReturn

    from mirror.core.oci import Digest
    from mirror.prefetch.job_control import JobControl
    from mirror.stores.containerd.unpacking import Layer, Unpacker

STALL_S: Final = 20.0
"""How often a layer's snapshot is checked for growth while a pod waits. If the snapshot has not grown, the job stops
and the pod's pull continues, unless the snapshot may still be flushing to disk.
"""
FLUSH_BYTES_PER_S_MIN: Final = 25_000_000
"""The assumed write rate of a slow disk, from which the time for flushing a snapshot is estimated. A snapshot does not
grow while it is flushed, which can take minutes for many gigabytes.
"""


class LayerUnpacking:
    """Creates the snapshots of one image in each of the `snapshotters`.

    `lease` names the containerd lease that keeps them from garbage collection. `control` pauses the job, and signals
    when a pod wants the image.
    """

    def __init__(self, unpacker: Unpacker, snapshotters: Collection[str], lease: str, control: JobControl) -> None:
        self._unpacker = unpacker
        self._snapshotters = sorted(snapshotters)
        self._lease = lease
        self._control = control

    async def run(
        self,
        layers: Sequence[Layer],
        downloads: Mapping[Digest, Awaitable[None]],
        lock_config: Callable[[], Awaitable[None]],
    ) -> None:
        """Unpack all layers. A layer without an entry in `downloads` is already in containerd.

        `lock_config` must lock the image's configuration, and hold the lock until it is cancelled. Errors of the
        downloads and of `Unpacker.unpack_layer` propagate.
        """
        parent = ""
        for layer in layers:
            await self._control.begin_unpacking(downloads.get(layer.descriptor.digest))
            for snapshotter in self._snapshotters:
                unpacking = asyncio.create_task(self._unpacker.unpack_layer(snapshotter, layer, parent, self._lease))
                waiting = asyncio.create_task(self._keep_pod_waiting(lock_config))
                try:
                    await asyncio.wait([unpacking, waiting], return_when=asyncio.FIRST_COMPLETED)
                    await (unpacking if unpacking.done() else waiting)
                finally:
                    unpacking.cancel()
                    waiting.cancel()
                    await asyncio.gather(unpacking, waiting, return_exceptions=True)
            parent = layer.chain_id

    async def _keep_pod_waiting(self, lock_config: Callable[[], Awaitable[None]]) -> NoReturn:
        """Once a pod wants the image, block its pull while the snapshot grows. Raises `UnavailableError` on a stall."""
        await self._control.awaited.wait()
        locking = asyncio.ensure_future(lock_config())
        try:
            usage = await self._unpacker.usage()
            stalled_s = 0.0
            # Give up when the snapshot has not changed for longer than a slow disk would need to flush it.
            while stalled_s <= usage.size / FLUSH_BYTES_PER_S_MIN:
                await asyncio.sleep(STALL_S)
                before = usage
                usage = await self._unpacker.usage()
                stalled_s = stalled_s + STALL_S if usage == before else 0.0
        finally:
            locking.cancel()
            await asyncio.gather(locking, return_exceptions=True)
        raise UnavailableError(f"containerd has unpacked nothing for {stalled_s:g} s, so the pod's own pull continues")
