"""The doctor's check of which disk thresholds apply under a kubelet, and where they come from."""

from typing import TYPE_CHECKING, Final

from mirror.admin.doctor.findings import Finding, Level

if TYPE_CHECKING:
    from collections.abc import Iterator

    from mirror.admin.doctor.facts import NodeFacts

_SOURCES: Final = {"platform": "the platform's", "default": "the default", "setting": "your"}


def check_thresholds(facts: NodeFacts) -> Iterator[Finding]:
    """Report the thresholds, and warn if the operator's `disk_free_min` leaves less space than the kubelet needs."""
    if not (found := facts.thresholds):
        return
    free_min = found["disk_free_min"]
    image_gc = found["kubelet_image_gc_percent"]
    eviction = f"the kubelet's {found['eviction']}"
    limit = f"{owner} disk_free_min of {free_min['value']}" if (owner := _SOURCES.get(free_min["source"])) else eviction
    gc = "the kubelet" if image_gc["source"] == "kubelet" else f"the {image_gc['source']} kubelet_image_gc_percent"
    what = f"The agent fills the disk to at most {found['percent_max']:g} %, because of {limit}."
    why = f"Image garbage collection starts at {image_gc['value']} %, according to {gc}."
    if found["can_cause_evictions"]:
        yield Finding(
            "thresholds",
            Level.WARNING,
            what,
            f"That reaches {eviction}, so the agent's files can get pods evicted.",
            "Set disk_free_min (in the chart diskFreeMin) to auto, so that it follows the kubelet.",
        )
    elif found["error"]:
        remedy = (
            "If the kubelet evicts pods earlier, as with evictionSoft, set disk_free_min (in the chart diskFreeMin) "
            "two points above its threshold."
        )
        why += f" The agent cannot ask the kubelet: {found['error']}."
        yield Finding("thresholds", Level.HINT, what, why, "" if found["eviction"] else remedy)
    else:
        yield Finding("thresholds", Level.OK, what, why)
