"""The page of settings has every setting, and every key of a registry's table, as it is."""

from tests.manual_pages.settings import PAGE, registries_table, table


def test_the_page_lists_every_setting_with_its_default_and_meaning() -> None:
    assert table() in PAGE.read_text(), "run `python -m tests.manual_pages.settings`"


def test_the_page_lists_every_key_of_a_registry_with_its_meaning() -> None:
    assert registries_table() in PAGE.read_text(), "run `python -m tests.manual_pages.settings`"
