"""The problems that an agent finds in its own state, without any I/O."""

import math
from typing import Any

import pytest

from mirror.admin.doctor.findings import Level
from mirror.admin.doctor.own_problems import OwnProblems, find
from mirror.upstream.bypasses import Cause
from tests.unit.admin.doctor.healthy_node import agent

ALONE = "10.0.0.2:29993 does not answer"


def told(refused: tuple[str, ...] = (), **changes: Any) -> list[str]:
    return [each.what for each in find({"alone": "", **agent(**changes)}, refused) if each.level > Level.OK]


def registry(state: str) -> dict[str, Any]:
    return {"registry_states": {"r.test": {"state": state, "since": 86400, "reason": "an error"}}}


def test_a_healthy_agent_has_no_problems() -> None:
    assert told() == told(**registry("up")) == []


def test_a_refusal_by_a_peer_is_a_problem_only_while_it_is_recent() -> None:
    assert told(refused_by_peers=1, refused_by_peers_age_s=60)
    assert told(refused_by_peers=1, refused_by_peers_age_s=3600) == []


def test_a_joining_agent_is_not_yet_reported_as_alone() -> None:
    assert told(members=[]) == []


@pytest.mark.parametrize(
    ("changes", "what"),
    [
        ({"mirroring": {"here": False, "everywhere": True}}, "kill switch of this agent"),
        ({"mirroring": {"here": True, "everywhere": False}}, "kill switch of all agents"),
        ({"store_answers": False}, "cannot speak to containerd"),
        ({"members": [], "seeds": []}, "has no seeds"),
        ({"members": [], "alone": ALONE}, ALONE),
        ({"refused_by_peers": 3}, "refused 3 requests"),
        (
            {"bypasses": [Cause.CACHE_LOGIN.describe("harbor.test", "")]},
            "The cache harbor.test refuses the agent for lack of credentials",
        ),
        ({"settings": {"refused": "line 2"}}, "settings file is refused: line 2"),
        ({"unseen_images": ["reg.example/a:1"]}, "content directory: reg.example/a:1"),
        (registry("down"), "r.test has been down since 1970-01-02 00:00 UTC: an error."),
        (registry("rate_limited"), "r.test has been rate limited since"),
        ({"conflicts": 1}, "has the name a too"),
        ({"failed_tasks": ["CoverageReport.run"]}, "CoverageReport.run"),
        ({"refused": ("10.0.0.9 does not show the secret",)}, "10.0.0.9"),
    ],
)
def test_each_problem_is_reported_with_its_remedy(changes: dict[str, Any], what: str) -> None:
    [found] = told(**changes)
    assert what in found


def test_problems_are_sorted_worst_first_and_cached_briefly() -> None:
    asked: list[int] = []

    def describe() -> dict[str, Any]:
        asked.append(1)
        return agent(alone="", members=[], seeds=[], store_answers=False)

    problems = OwnProblems(describe, lambda: (), started_at=-math.inf)
    assert [each["level"] for each in problems.look()] == ["problem", "warning"]
    assert problems.look()[0]["remedy"]
    assert len(asked) == 1


def test_a_store_that_has_not_answered_yet_at_the_start_is_no_problem() -> None:
    problems = OwnProblems(lambda: agent(alone="", store_answers=False), lambda: (), started_at=math.inf)
    assert problems.look() == []
