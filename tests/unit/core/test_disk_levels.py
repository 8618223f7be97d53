"""The way from a kubelet's configuration to the agent's disk levels, and the table of them in the docstring."""

import re
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mirror.core import disk_levels
from mirror.core.disk import DiskGuard, Share
from mirror.core.disk_levels import JOB_SPOOL_FREE_SHARE, PREFETCH_PERCENT_MAX, DiskLevels, staged_percent_max
from mirror.core.kubelet_thresholds import KubeletThresholds
from mirror.core.options import read_free_min
from tests.unit.core.kubelet_disks import DISK, GB, ROOT, configuration


def levels_under(kubelet, free_min="auto", image_gc=85):
    guard = DiskGuard(free_min, kubelet=True)
    guard.thresholds = kubelet and KubeletThresholds.parse(kubelet)
    return guard.levels(DISK, image_gc)


def column_of(levels):
    def used(level):
        return round(100 - level / GB, 1)

    return [
        PREFETCH_PERCENT_MAX,
        used(levels.unneeded_pins(pins_layers=False)),
        staged_percent_max(PREFETCH_PERCENT_MAX),
        *map(used, (levels.unneeded_pins(pins_layers=True), levels.new_copies, levels.kept(), levels.image_gc)),
        used(levels.older_pins(keeps_copies=False)),
        *map(used, (levels.kept(JOB_SPOOL_FREE_SHARE), levels.needed_pins)),
    ]


@pytest.mark.parametrize(
    ("column", "platforms", "eviction"), [(0, "talos", "15%"), (1, "eks aks gke", "10%"), (2, "k3s rke2", "5%")]
)
def test_the_docstring_has_the_levels_of_each_platform_and_of_its_kubelet(column, platforms, eviction):
    table = [float(row[column]) for row in re.findall(r"\| ([\d.]+) % " * 3, disk_levels.__doc__)]
    assert column_of(levels_under(configuration(eviction))) == table
    table[7] = float(re.search(r"at ([\d.]+) % without the kubelet's answer", disk_levels.__doc__)[1])
    for platform in platforms.split():
        [value] = re.findall("(?m)^diskFreeMin: (.*)", (ROOT / "k8s" / "values" / f"{platform}.yaml").read_text())
        assert column_of(levels_under(None, read_free_min(value))) == table


def test_the_manual_advises_no_image_threshold_that_a_kubelet_refuses():
    paragraphs = [each for page in (ROOT / "docs").rglob("*.md") for each in page.read_text().split("\n\n")]
    advice = [dict(re.findall(r"imageGC(High|Low)\w+`?(?::|\s+to)\s+(\d+)", each)) for each in paragraphs]
    assert any(advice)
    assert all(int(each.get("High", 85)) > int(each.get("Low", 80)) for each in advice)


@given(st.integers(GB, 10_000 * GB), st.floats(0, 1))
def test_all_content_gives_way_before_any_eviction_threshold_and_needed_pins_last(size, share):
    levels = DiskLevels(size, free_min=GB, eviction=int(size * share))
    assert levels.eviction < levels.needed_pins <= levels.kept(JOB_SPOOL_FREE_SHARE) <= levels.kept()
    assert levels.kept() <= levels.new_copies <= levels.unneeded_pins(pins_layers=True)


@given(st.integers(0, 15), st.integers(1, 85))
def test_older_pins_leave_pods_more_than_a_point_for_a_burst_of_writes(eviction, image_gc):
    levels = DiskLevels(100 * GB, eviction=eviction * GB, image_gc_percent=image_gc)
    assert levels.older_pins(keeps_copies=False) - levels.eviction > 1.29 * GB


def test_the_kubelet_replaces_the_defaults_but_not_the_operators_values():
    kubelet = configuration(soft="20%", image_gc=75)
    followed, own = levels_under(kubelet), levels_under(kubelet, Share(30), 60)
    assert (followed.kept(), followed.image_gc_percent) == (22 * GB, 75)
    assert (own.kept(), own.image_gc_percent) == (30 * GB, 60)


@pytest.mark.parametrize(
    ("text", "free"),
    [
        ("7.5%", 7.5 * GB),
        ("0.5Gi", 2**29),
        ("1e8", 10**8),
        ("2G", 2 * GB),
        ("0%", None),
        ("100%", None),
    ],
)
def test_a_threshold_is_a_percentage_or_a_quantity_or_off(text, free):
    assert levels_under(configuration(text)).eviction == free


def test_the_earliest_threshold_depends_on_the_size_of_the_disk():
    thresholds = KubeletThresholds.parse(configuration() | {"evictionSoft": {"imagefs.available": "5G"}})
    assert [thresholds.eviction_bytes(size * GB) for size in (4, 20, 100)] == [0.4 * GB, 5 * GB, 10 * GB]


ANYTHING = (
    st.none() | st.integers() | st.floats() | st.lists(st.none(), max_size=1) | st.text("019.e+-%GEi", max_size=6)
)


@given(ANYTHING | st.builds(configuration, ANYTHING, st.none() | ANYTHING, st.just(85) | ANYTHING))
def test_any_configuration_is_refused_or_gives_thresholds_that_can_be_saved(anything):
    thresholds = None
    with suppress(ValueError):
        thresholds = KubeletThresholds.parse(anything)
    if thresholds:
        assert 0 <= (thresholds.eviction_bytes(GB) or 0) <= GB
        assert KubeletThresholds.parse(thresholds.configuration()) == thresholds
