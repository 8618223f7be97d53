"""The README's picture is small and self-contained, and has a version without animation."""

from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.page.rollout import FILE, NODES, STILL_FILE, Rollout, draw

README = Path(__file__).parent.parent.parent / "README.md"
BYTES_MAX = 100_000


@pytest.mark.parametrize("file", [FILE, STILL_FILE])
def test_the_pictures_in_the_readme_are_small_and_self_contained(file: Path) -> None:
    text = file.read_text()
    assert f'="docs/images/{file.name}"' in README.read_text()
    assert len(text) < BYTES_MAX
    names = [each.text for each in ElementTree.fromstring(text).iter("{http://www.w3.org/2000/svg}text")]
    assert {f"node-{number}" for number in range(1, NODES + 1)} < set(names)
    assert text.count("http") == 1, "the namespace"
    assert ("animation:" in text) == (file is FILE)


def test_names_in_the_picture_are_escaped() -> None:
    name = "<script>&"
    drawn = draw(Rollout({name: "", "b": name}, {name: [0.0, 0.5], "b": [0.0, 0.2]}, 1.0))
    assert name in [each.text for each in ElementTree.fromstring(drawn).iter()]
