"""Lets a prefetch job yield to pods without losing work.

A *job* fetches one image before a pod needs it. The *worker* runs the jobs, and a *puller* does a job's downloading and
unpacking. When a pod starts a pull, the worker cancels the running job, so that the pod does not have to wait.

A download resumes at its offset, so it can stop at any time. The unpacking of a layer cannot resume. The worker
therefore first pauses the job, and cancels it only once it is `idle`, which means that it is not unpacking.

A paused job finishes the layer that it is unpacking, but starts no other. Its downloads stop too, unless the pod wants
the job's own image.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine


@runtime_checkable
class Resumable(Protocol):
    """A puller whose downloads resume after an interruption. The worker sets `control` for each job."""

    control: JobControl


class JobControl:
    """The state that the worker and a puller share during one attempt to fetch an image."""

    def __init__(self) -> None:
        self.idle = asyncio.Event()
        """Set while the job can be cancelled without losing work."""
        self.awaited = asyncio.Event()
        """Set when a pod wants this image. The pod's pull takes over as soon as the job is idle."""
        self.needs_layers = False
        """Whether the job must also fetch the layers that are already unpacked, to serve them to other nodes."""
        self._may_download = asyncio.Event()
        self._may_unpack = asyncio.Event()
        self._downloads: list[asyncio.Task[None]] = []
        self.idle.set()
        self.resume()

    def pause(self) -> None:
        """Unpack no further layer, and stop the downloads unless a pod is waiting for this image."""
        self._may_unpack.clear()
        if self.awaited.is_set():
            self._may_download.set()
            return
        self._may_download.clear()
        while self._downloads:
            self._downloads.pop(0).cancel()

    def resume(self) -> None:
        """End a pause."""
        self._may_download.set()
        self._may_unpack.set()

    async def download(self, fetch: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `fetch` to completion. A pause cancels it, and it is called again after the pause."""
        while True:
            while not self._may_download.is_set():
                await self._may_download.wait()
            task = asyncio.create_task(fetch())
            self._downloads.append(task)
            try:
                await asyncio.wait([task])
            finally:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
                self._downloads = [each for each in self._downloads if each is not task]
            if not task.cancelled():
                return task.result()

    async def begin_unpacking(self, downloaded: Awaitable[None] | None = None) -> None:
        """Wait until a layer has been `downloaded` and the job is not paused.

        The job is idle during this wait. Afterwards it counts as busy unpacking, until the next call.
        """
        self.idle.set()
        if downloaded is not None:
            await downloaded
        await self._may_unpack.wait()
        self.idle.clear()
