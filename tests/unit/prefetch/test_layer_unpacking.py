"""How long a pod waits for a snapshot that has stopped growing."""

import asyncio

import pytest

from mirror.core.errors import UnavailableError
from mirror.core.oci import Descriptor, Digest
from mirror.prefetch import layer_unpacking
from mirror.prefetch.job_control import JobControl
from mirror.stores.containerd.unpacking import Layer, Usage


class StoppedUnpacker:
    """A layer that has `size` bytes on the disk, and never finishes."""

    def __init__(self, size):
        self.size, self.checks = size, 0

    async def unpack_layer(self, *_arguments):
        await asyncio.Event().wait()

    async def usage(self):
        self.checks += 1
        return Usage(self.size, 1)


@pytest.mark.parametrize(("flush_periods", "waited_periods"), [(0, 1), (0.5, 1), (9.5, 10)])
async def test_a_pod_waits_as_long_as_a_slow_disk_needs_to_flush_the_layer(monkeypatch, flush_periods, waited_periods):
    monkeypatch.setattr(layer_unpacking, "STALL_S", 0.001)
    unpacker, control = StoppedUnpacker(flush_periods * 0.001 * layer_unpacking.FLUSH_BYTES_PER_S_MIN), JobControl()
    control.awaited.set()
    layer = Layer(Descriptor("", Digest.of(b""), 0), "", "")
    unpacking = layer_unpacking.LayerUnpacking(unpacker, ["overlayfs"], "lease", control)
    with pytest.raises(UnavailableError, match="unpacked nothing"):
        await unpacking.run([layer], {}, asyncio.Event().wait)
    assert unpacker.checks == 1 + waited_periods
