"""Settings are changed line by line, and everything else in the file stays."""

import pytest

from mirror.config.installation.settings_text import toml_value, with_settings
from mirror.config.runtimes.atomic_files import FileTextError

EDITED = """\
# mine
zone = "a"  # the cellar
seeds = ["10.0.0.1:29993"]

[registries."quay.io"]
authorize = "upstream"
"""


def test_an_existing_setting_is_changed_and_a_new_one_is_added_before_the_tables() -> None:
    text = with_settings(EDITED, {"zone": "b", "upload_slots": 3})
    assert text == EDITED.replace('zone = "a"  # the cellar', 'zone = "b"').replace("\n\n[", "\nupload_slots = 3\n\n[")


def test_unchanged_values_leave_the_text_unchanged() -> None:
    assert with_settings(EDITED, {"zone": "a", "seeds": ["10.0.0.1:29993"]}) == EDITED


@pytest.mark.parametrize(
    ("text", "changes"),
    [
        ('seeds = [\n  "a:1",\n]\n', {"seeds": ["b:1"]}),
        ("zone = [", {"zone": "b"}),
        ('"zone" = "a"\n', {"zone": "b"}),
    ],
)
def test_a_setting_that_is_not_a_single_plain_line_cannot_be_changed(text: str, changes: dict[str, object]) -> None:
    with pytest.raises(FileTextError):
        with_settings(text, changes)


@pytest.mark.parametrize(
    ("default", "text", "value"),
    [
        (29990, "29980", 29980),
        (10**9, "10G", "10G"),
        (True, "off", False),
        ((), "a:1, b:2", ["a:1", "b:2"]),
        ("", "7", "7"),
        (20.0, "5", "5"),
    ],
)
def test_a_value_gets_the_type_of_its_default(default: object, text: str, value: object) -> None:
    assert toml_value(default, text) == value
