"""A request that times out at any of its waits leaves nothing behind in a real agent, and the next pull succeeds."""

import asyncio
from collections import Counter
from itertools import count

import pytest
import uvloop

from mirror.core.http_client.response import Response
from mirror.p2p.coordination.claims import Lease
from mirror.pull.oci_api.endpoints import Registry
from tests.faults.pulls import WAYS
from tests.faults.scene import SOON_S, open_files, scene
from tests.faults.suite import gone, small_scale
from tests.support.interruptions import interrupted_at


class Timeouts:
    """Lets the next request on a client port time out at its n-th wait, and tracks what has to be released."""

    def __init__(self, monkeypatch):
        self.wait, self.happened, self.held = None, False, set()
        self._track(monkeypatch, Response, "close")
        self._track(monkeypatch, Lease, "end")
        serve = Registry._object

        async def serve_until_timeout(registry, scope, asked, headers, record):
            if self.wait is None or record.reader:
                return await serve(registry, scope, asked, headers, record)
            wait, self.wait, self.happened = self.wait, None, True
            async with asyncio.timeout(None) as limit:
                serving = serve(registry, scope, asked, headers, record)
                response = await interrupted_at(wait, serving, lambda: limit.reschedule(0))
            self.happened = False
            return response

        monkeypatch.setattr(Registry, "_object", serve_until_timeout)

    def _track(self, monkeypatch, kind, release):
        start, end = kind.__init__, getattr(kind, release)
        monkeypatch.setattr(kind, "__init__", lambda it, *args: (start(it, *args), self.held.add(it))[0])
        monkeypatch.setattr(kind, release, lambda it, *args, **how: (end(it, *args, **how), self.held.discard(it))[0])


@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # the scene cancels its agents, which leaves their listeners
def test_a_request_may_time_out_at_any_wait(tmp_path, monkeypatch) -> None:
    timeouts = Timeouts(monkeypatch)
    monkeypatch.setattr("mirror.p2p.transfers.spool.MEASURE_S", 0.0)  # every transfer waits for the disk

    async def run():
        async with scene(tmp_path) as here:
            for way in WAYS:
                agent = getattr(here, way.subject)
                for wait in count():
                    path = here.put(way.size)
                    await way.prepare(here, path)
                    before, timeouts.wait = Counter(open_files()), wait
                    async with asyncio.timeout(SOON_S):
                        await way.pull(here, agent, path)
                        await here.pull(agent, path, alone=True)
                    left = await gone(before, lambda: timeouts.held)
                    assert not left, f"{way.name}, timed out at wait {wait}"
                    if not timeouts.happened:
                        # A stored object needs no wait if its file and its origins happen to be cached.
                        is_stored = "from the own" in way.name or "from the disk" in way.name
                        assert wait or is_stored, f"{way.name} has no wait"
                        break

    with small_scale():
        uvloop.run(run())
