"""The pages of settings have every setting, and every key of a registry's table, as it is."""

from tests.manual_pages.settings import PAGE, REGISTRIES_PAGE, registries_table, table


def test_the_page_lists_every_setting_with_its_default_and_meaning() -> None:
    assert table() in PAGE.read_text(), "run `python -m tests.manual_pages.settings`"


def test_the_page_of_registries_lists_every_key_with_its_meaning() -> None:
    assert registries_table() in REGISTRIES_PAGE.read_text(), "run `python -m tests.manual_pages.settings`"
