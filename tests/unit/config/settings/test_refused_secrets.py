"""The error for a refused value reaches the log and the local API, so it must not repeat a secret."""

import pytest

from mirror.config.settings.settings import load
from mirror.core.options import SettingsError


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("prefetch_provider", "KEY=horse provider"),
        ("prefetch_provider", "/provider --key 'horse"),
        ("registries", "r.test=https://me:horse@r.test"),
        ("registries", "r.test=https://me:horse/+?@r.test"),
        ("registries", f"r.test=https://me:{'horse' * 40}@r.test"),
        ("registries", "r.test=https://r.test?key=horse"),
        ("prefetch_images", "me:horse@r.test/app:1"),
        ("prefetch_images", f"me:horse@r.test/app@sha256:{'a' * 64}"),
        ("prefetch_copies_images", "app:1 https://me:horse@r.test/app:1"),
        ("seeds", "me:horse@seeds.test:80"),
        ("seeds", "https://seeds.test/?key=horse a:b"),
    ],
)
def test_an_error_names_the_setting_but_not_its_secret(name, value):
    with pytest.raises(SettingsError, match=name.replace("_", "-")) as raised:
        load({name: value}, {}, None)
    assert "horse" not in str(raised.value)
