"""`explain` ends with the time of the latest pull, its slowest object, and why that was slow."""

from dataclasses import asdict, replace

import pytest

from mirror.admin.api.explain import Explanation, Part
from mirror.commands.explain import explanation_lines
from mirror.core.observability.entry import Entry

LOOKUP = Entry(1000.0, "HEAD", 200, 0.5)
QUICK = Entry(1000.5, "GET", 200, 0.1, "peer", "b", digest="d", bytes=100, duration_s=0.2, complete=True)
SLOW = replace(QUICK, at=1001.0, bytes=5000, duration_s=9.0)


def verdict(lookup: Entry | None, *lasts: Entry | None) -> list[str]:
    parts = [Part("layer", f"sha256:{number}", "", 1, last=last) for number, last in enumerate(lasts)]
    text = "\n".join(explanation_lines(asdict(Explanation("app:v1", "sha256:0", "", lookup, parts=parts))))
    return text.rpartition("\n\n")[2].splitlines()


@pytest.mark.parametrize(
    ("slow", "why"),
    [
        (replace(SLOW, seconds=8.0, steps=("c did not answer",)), "the first byte from b (c did not answer)"),
        (replace(SLOW, source="upstream", holder="", source_s=8.0), "data from the registry"),
        (SLOW, "the runtime to read it (it came from b)"),
    ],
)
def test_the_verdict_has_the_total_time_the_slowest_object_and_why(slow: Entry, why: str) -> None:
    total, slowest = verdict(LOOKUP, QUICK, slow, None)
    assert "took 10.00 s for 5.1 kB" in total
    assert slowest == f"Slowest: layer sha256:1, 9.00 s, mostly waiting for {why}."


def test_an_earlier_pull_and_a_later_lookup_are_not_part_of_the_pull() -> None:
    total, _ = verdict(replace(LOOKUP, at=1030.0), replace(SLOW, at=10.0), QUICK)
    assert "took 0.20 s for 100 B" in total


def test_a_slow_lookup_and_fallbacks_to_the_registry_are_reported() -> None:
    aside = Entry(1001.0, "GET", 404, 0.1, "aside")
    _, direct, slowest = verdict(replace(LOOKUP, at=995.0, seconds=5.5), QUICK, aside)
    assert direct.endswith("not included: 1.")
    assert slowest.startswith("Slowest: resolving the name, 5.50 s")


def test_a_pull_that_was_refused_says_that_the_runtime_went_to_the_registry() -> None:
    _, refused, then, _ = verdict(LOOKUP, Entry(1001.0, "GET", 401, 0.1))
    assert refused.endswith("credentials: 1.")
    assert "asks the registry itself" in then


def test_without_a_pull_there_are_no_timings() -> None:
    assert "has not pulled" in verdict(LOOKUP, None)[0]


def test_only_an_image_that_the_runtime_never_asked_for_gets_the_hint_about_ctr() -> None:
    assert "--hosts-dir" in verdict(None, None)[-1]
    assert "--hosts-dir" not in verdict(LOOKUP, None)[-1]
