"""Reports the agent's directories whose disk is too full for writing, and the thresholds behind that limit."""

from typing import TYPE_CHECKING

from mirror.config.settings.store_choice import CONTAINERD, LAYOUT
from mirror.core.disk import Disk
from mirror.core.disk_levels import IMAGE_GC_PERCENT
from mirror.core.error_text import describe_error
from mirror.core.threads import in_thread

if TYPE_CHECKING:
    from collections.abc import Callable

    from mirror.admin.api.handler import Answer
    from mirror.config.settings.settings import Settings
    from mirror.core.disk import DiskGuard

USEFUL_BYTES_MIN = 1_000_000
"""A directory counts as full if this many bytes cannot be written to it, because then not even a small layer fits."""


def answer_disks(guard: DiskGuard, settings: Settings, layout_bytes: Callable[[], int]) -> Answer:
    """Return the handler of `/-/api/disks`.

    In its response, `full` lists the full directories. Each entry has the name of the `setting`, the `directory`, and
    the `reason` why nothing can be written. `thresholds` is empty without a kubelet. `layout` has the `directory` of
    the oci-layout store, its `held_bytes` and the disk's `free_bytes`, and is empty if that store holds nothing.
    """
    names = ["spool_dir"]
    if settings.store == LAYOUT:
        names.append("layout_dir")
    if settings.push:
        names.append("push_dir")

    def full() -> list[dict[str, str]]:
        found = []
        for name in names:
            try:
                guard.check(getattr(settings, name), USEFUL_BYTES_MIN)
            except OSError as error:
                found.append(
                    {"setting": name, "directory": str(getattr(settings, name)), "reason": describe_error(error)}
                )
        return found

    async def answer(_query: object) -> object:
        return {
            "full": await in_thread(full),
            "thresholds": await in_thread(_thresholds, guard, settings),
            "layout": await in_thread(_layout, settings, layout_bytes()),
        }

    return answer


def _layout(settings: Settings, held_bytes: int) -> dict[str, object]:
    if not held_bytes:
        return {}
    try:
        free = Disk.of(settings.layout_dir).free
    except OSError:
        return {}
    return {"directory": str(settings.layout_dir), "held_bytes": held_bytes, "free_bytes": free.bytes}


def _thresholds(guard: DiskGuard, settings: Settings) -> dict[str, object]:
    """Describe the thresholds for the store's disk, each with its source. Blocks."""
    directory = settings.containerd_content_dir if settings.store == CONTAINERD else settings.layout_dir
    try:
        disk = Disk.of(directory or settings.spool_dir)
    except OSError:
        return {}
    levels = guard.levels(disk, settings.kubelet_image_gc_percent)
    known = guard.thresholds
    if not (levels.has_kubelet and levels.size):
        return {}
    eviction = known.first_eviction(levels.size) if known else None
    if levels.eviction is not None:
        source = "kubelet"
    elif levels.free_min is None:
        source = "default"
    elif guard.is_guess:
        source = "platform"
    else:
        source = "setting"
    if settings.kubelet_image_gc_percent != IMAGE_GC_PERCENT:
        gc_source = "setting"
    elif known:
        gc_source = "kubelet"
    else:
        gc_source = "default"
    return {
        "disk_free_min": {"value": str(settings.disk_free_min), "source": source},
        "kubelet_image_gc_percent": {"value": levels.image_gc_percent, "source": gc_source},
        "percent_max": max(0, round(100 - 100 * levels.needed_pins / levels.size, 1)),
        "eviction": str(eviction or ""),
        "can_cause_evictions": eviction is not None and levels.needed_pins <= eviction.bytes_of(levels.size),
        "error": guard.thresholds_error,
    }
