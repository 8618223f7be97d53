"""Label selectors mean what they mean in Kubernetes."""

import random

import pytest

from mirror.config.settings.label_selector import matches, read_selector
from mirror.config.settings.settings import load
from mirror.core.options import SettingsError

LABELS = {"example.com/pool": "system", "size": "large", "role": ""}


@pytest.mark.parametrize(
    ("matching", "other"),
    [
        ("example.com/pool=system", "pool=system"),
        ("size == large , role", "size=large,spot"),
        ("role=", "spot="),
        ("spot!=true", "size!=large"),
        ("!spot", "!role"),
        ("size in (small, large),role", "size in (small,larger)"),
        ("spot notin (true)", "size notin (small,large)"),
        ("size", " "),
    ],
)
def test_a_selector_matches_if_all_its_requirements_are_met(matching, other):
    assert matches(read_selector(matching), LABELS)
    assert not matches(read_selector(other), LABELS)


@pytest.mark.parametrize("text", ["pool: system", "pool=system-*", "a=b,", "=b", "a in (b", "!a=b", "a=b c=d"])
def test_a_malformed_selector_is_refused_with_an_example(text):
    with pytest.raises(SettingsError, match="such as pool=system"):
        load({"prefetch_copies_selector": text}, {}, None)


def test_any_text_is_refused_or_means_the_same_when_it_is_repeated():
    rng, parts = random.Random(1), ["size", "large", " in ", " notin ", *"=!(), /\n\0é"]
    results = set()
    for _ in range(5000):
        try:
            selector = read_selector("".join(rng.choices(parts, k=rng.randint(1, 7)))) or "size"
        except ValueError:
            continue
        results.add((matches(selector, LABELS), matches(f"{selector},{selector}", LABELS)))
    assert results == {(True, True), (False, False)}
