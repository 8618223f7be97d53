"""Durations and sizes as people write them."""

from pathlib import Path

import pytest

from mirror.config.settings.settings import load
from mirror.core.options import SettingsError


def read(text):
    return load({}, {}, Path("skvaller.toml"), text)


def test_every_duration_takes_a_unit():
    settings = read('grace_s = "1m30s"\npush_expiry_days = "12h"\n[registries."r.test"]\ntag_ttl_s = "2m"')
    assert (settings.grace_s, settings.push_expiry_days, settings.registries["r.test"].policy.tag_ttl_s) == (
        90,
        0.5,
        120,
    )


@pytest.mark.parametrize("end", ["", "\n", "\r\n", "  # a comment\n"])
@pytest.mark.parametrize(
    ("written", "right"),
    [
        ("upload_rate = 10G", 'upload_rate = "10G"'),
        ("disk_free_min=7%", 'disk_free_min = "7%"'),
        ("pieces = False", "pieces = false"),
    ],
)
def test_the_error_for_an_unquoted_value_shows_the_line_to_write(written, right, end):
    with pytest.raises(SettingsError, match=f"write {right}$"):
        read(written + end)
    assert read(right) != read("")


@pytest.mark.parametrize("value", ["80", '"80%"', '"80 %"'])
def test_a_percentage_may_have_a_percent_sign(value):
    settings = read(f"prefetch_disk_percent_max = {value}\nprefetch_join_percent = {value}")
    assert (settings.prefetch_disk_percent_max, settings.prefetch_join_percent) == (80, 80)
