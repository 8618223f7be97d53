"""The example of two machines in the tutorial, and the manual's other examples, do what they show."""

import re

import pytest

from tests.integration.install.two_nodes import STEP, follow_pages
from tests.lab import Lab

pytestmark = pytest.mark.timeout(600)  # the first test that needs Docker has to download it


def words(output: str) -> set[str]:
    """The words of an output that are the same in every run: no numbers, units, digests or plural endings."""
    return {word.removesuffix("s") for word in re.findall(r"\b(?:[A-Za-z]{3,}|n[12]|OK)\b", output)}


async def test_the_pages_commands_share_an_image_and_print_what_the_page_shows(lab: Lab) -> None:
    session = await follow_pages(lab)
    assert session.copies == 1
    for page, outputs in session.outputs.items():
        assert outputs, page
        for (_, command, shown), printed in zip(STEP.findall(page.read_text()), outputs, strict=True):
            assert words(shown), command
            assert words(shown) <= words(printed), f"{command}: run `python -m tests.integration.install.two_nodes`"
