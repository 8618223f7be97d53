"""The table that decides what an outage is. `tests/integration/outage/test_parts.py` has it on real runtimes."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from mirror.pull.outages.verdict import Observations, Outcome, Result, Verdict, decide, is_settled

FAILURES = {
    "refused": Outcome.UNREACHABLE,
    "hang": Outcome.OVERDUE,
    "eof": Outcome.BROKEN,
    "5xx": Outcome.SERVER_ERROR,
    "certificate": Outcome.UNTRUSTED,
}


def observe(part: str, failure: str, *, everyone: bool, redirected: bool) -> Observations:
    """What the agent sees of a registry with a public CA. A blob store matters only if it holds the manifests."""
    request = FAILURES[failure]
    if part == "blob store":  # a tag that does not exist is not redirected
        return Observations(request, Outcome.ANSWERED, Result.ANSWERED, repeated=True, custom_tls=False)
    failed = {"hang": None, "certificate": Result.LISTENING if redirected else Result.FAILED}.get(
        failure, Result.FAILED
    )
    agent, runtime = None if failure == "hang" else request, failed if everyone else Result.ANSWERED
    return Observations(request, agent, runtime, token=part == "token server", custom_tls=False)


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("part", ["front", "token server", "backend", "blob store"])
def test_a_part_that_fails_everyone_is_an_outage(part: str, failure: str) -> None:
    for redirected in (False, True):
        assert decide(observe(part, failure, everyone=True, redirected=redirected)) is Verdict.OUTAGE


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize(
    ("part", "verdict"), [("front", Verdict.CUT_OFF), ("token server", Verdict.FALL_BACK), ("backend", Verdict.CUT_OFF)]
)
def test_a_part_that_fails_only_the_agent_is_no_outage(part: str, failure: str, verdict: Verdict) -> None:
    assert decide(observe(part, failure, everyone=False, redirected=True)) is verdict


def test_no_other_observation_makes_an_outage_of_a_registry_that_answers_only_the_runtime() -> None:
    for request, agent, flags in product(
        FAILURES.values(), [None, *FAILURES.values()], product((False, True), repeat=7)
    ):
        assert decide(Observations(request, agent, Result.ANSWERED, *flags)) in {Verdict.FALL_BACK, Verdict.CUT_OFF}


def test_without_a_runtime_to_ask_an_unreachable_token_server_must_have_worked_before() -> None:
    seen = Observations(Outcome.UNREACHABLE, Outcome.UNREACHABLE, Result.UNKNOWN, token=True)
    assert (decide(seen), decide(replace(seen, had_token_server=True))) == (Verdict.FALL_BACK, Verdict.OUTAGE)


def test_a_pull_waits_only_for_a_probe_that_can_change_its_answer() -> None:
    assert not is_settled(Observations(Outcome.UNREACHABLE, Outcome.UNREACHABLE))
    assert is_settled(Observations(Outcome.SERVER_ERROR, runtime=Result.FAILED))
    assert is_settled(Observations(Outcome.NOT_SENT, runtime=Result.ANSWERED))
