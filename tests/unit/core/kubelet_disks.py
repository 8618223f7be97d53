"""A disk, a kubelet's thresholds for it, and the manual's page about them."""

from pathlib import Path

from mirror.core.disk import Disk, Space

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "concepts" / "disk-space.md"
GB = 10**9
DISK = Disk(1, Space(100 * GB, 1000), Space(50 * GB, 1000))


def configuration(hard="10%", soft=None, image_gc=85):
    return {
        "imageGCHighThresholdPercent": image_gc,
        "evictionHard": {"memory.available": "50%", "nodefs.available": hard},
        "evictionSoft": soft and {"nodefs.available": soft},
    }
