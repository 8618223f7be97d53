"""Thirty days of a node without spare copies, modelled around the product's `PinOrder` and `DiskLevels`.

Twenty images run. Ten are never replaced, and one of the others is replaced every hour. The kubelet checks the disk
soon after each pull, and again once the pull is no longer recent. With `-s`, the tests print their figures.
"""

import random
from dataclasses import replace
from statistics import mean

import pytest

from mirror.core.disk_levels import DiskLevels
from mirror.core.oci import Digest
from mirror.stores.containerd.pin_order import Limits, Pin, PinOrder, size_of
from mirror.stores.spare_copies import Need

GB, MB = 10**9, 10**6
HOUR_S = 3600
UNPACKED = 2.5
"""An image's size on the disk, relative to its compressed layers."""
NODES = [(100, 100, 20), (50, 100, 20), (20, 50, 25), (100, 300, 20), (20, 100, 25)]
"""The disk in GB, the median image in MB, and the percentage of the disk that other data takes."""


@pytest.mark.parametrize(("evicts_at", "high", "low"), [(90, 85, 80), (90, 70, 65), (85, 75, 70)])
def test_running_images_keep_their_pins_while_unused_images_come_and_go(evicts_at, high, low):
    shares = [Node(*node, evicts_at, high, low, seed).run_for_a_month() for seed, node in enumerate(NODES)]
    print("pinned:", *(f"{each:.0%}" for each in shares))
    assert mean(shares) >= 0.95


class Node:
    def __init__(self, gigabytes, megabytes, data_percent, evicts_at, high, low, seed):
        self.size, self.median, self.high, self.low = gigabytes * GB, megabytes * MB, high, low
        self.levels = DiskLevels(self.size, eviction=self.size * (100 - evicts_at) // 100, image_gc_percent=high)
        self.free = self.size * (100 - data_percent) // 100
        self.random, self.pins, self.unused, self.deleted = random.Random(seed), {}, [], 0
        self.running = [self.pull(-HOUR_S - number) for number in range(20)]

    def run_for_a_month(self):
        """Return the mean share of the running images that are pinned."""
        pinned = []
        for now in range(0, 30 * 24 * HOUR_S, HOUR_S):
            self.unused.append(old := self.running.pop(self.random.randrange(10, 20)))
            if old.digest in self.pins:
                self.pins[old.digest] = replace(old, need=Need.NONE, used_at=now)
            self.running.append(self.pull(now))
            for pulled_since in (now - 1, now + 1):
                self.release_pins(pulled_since)
                assert self.free > self.levels.eviction or not self.pins, "pins get pods evicted"
                self.delete_unused_images()
            pinned.append(sum(each.digest in self.pins for each in self.running))
        assert self.deleted, "the disk never filled"
        return mean(pinned) / len(self.running)

    def pull(self, now):
        digest = Digest.of(self.random.randbytes(32))
        pin = self.pins[digest] = Pin(digest, int(self.median * self.random.lognormvariate(0, 0.6)), now, Need.RUNNING)
        self.free -= pin.size + int(UNPACKED * pin.size)
        return pin

    def release_pins(self, pulled_since):
        levels, free = self.levels, self.free
        limits = Limits(
            layers_max=self.size // 4,
            total_max=self.size // 4,
            newest=levels.newest_bytes,
            pulled_since=pulled_since,
            over_eviction=levels.bytes_to_release(free, keeps_copies=False),
            into_headroom=levels.unneeded_pins(pins_layers=True) - free,
            over_image_gc=levels.image_gc - free,
            into_burst_margin=levels.older_pins(keeps_copies=False) - free,
        )
        self.free += size_of(self.pins.pop(each.digest) for each in PinOrder(self.pins.values()).to_release(limits))

    def delete_unused_images(self):
        if 100 - self.free * 100 // self.size < self.high:
            return
        wanted = self.size * (100 - self.low) // 100 - self.free
        while wanted > 0 and self.unused:
            image = self.unused.pop(0)
            wanted -= image.size  # containerd reports the compressed size
            self.free += int(UNPACKED * image.size)
            self.deleted += 1
