"""The table that decides what an outage is. `tests/integration/outage/test_parts.py` has it on real runtimes."""

from dataclasses import replace
from itertools import product

import pytest

from mirror.pull.outages.verdict import Evidence, RequestOutcome, Result, Verdict, decide, is_settled

FAILURES = {
    "refused": RequestOutcome.UNREACHABLE,
    "hang": RequestOutcome.TIMEOUT,
    "eof": RequestOutcome.BROKEN,
    "5xx": RequestOutcome.SERVER_ERROR,
    "certificate": RequestOutcome.UNTRUSTED,
}


def failed(outcome: RequestOutcome, *probes_and_flags, **flags) -> Evidence:
    """The evidence of a pull that has tried enough."""
    return Evidence(outcome, True, *probes_and_flags, **flags)


def observe(part: str, failure: str, *, everyone: bool, redirected: bool) -> Evidence:
    """What the agent sees of a registry with a public CA."""
    request = FAILURES[failure]
    result = {"hang": None, "certificate": Result.LISTENING if redirected else Result.FAILED}.get(
        failure, Result.FAILED
    )
    agent, runtime = None if failure == "hang" else request, result if everyone else Result.ANSWERED
    return failed(request, agent, runtime, token=part == "token server", custom_tls=False)


@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("part", ["front", "token server", "backend"])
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
        FAILURES.values(), [None, *FAILURES.values()], product((False, True), repeat=6)
    ):
        assert decide(failed(request, agent, Result.ANSWERED, *flags)) in {Verdict.FALL_BACK, Verdict.CUT_OFF}


def test_without_a_runtime_to_ask_an_unreachable_token_server_must_have_worked_before() -> None:
    seen = failed(RequestOutcome.UNREACHABLE, RequestOutcome.UNREACHABLE, Result.UNKNOWN, token=True)
    assert (decide(seen), decide(replace(seen, had_token_server=True))) == (Verdict.FALL_BACK, Verdict.OUTAGE)


@pytest.mark.parametrize(
    ("outcome", "runtime", "flags"),
    [
        pytest.param(RequestOutcome.UNREACHABLE, Result.UNKNOWN, {}, id="the registry of a Podman host is off"),
        pytest.param(RequestOutcome.RATE_LIMIT, Result.LISTENING, {}, id="a registry with a private CA limits all"),
        pytest.param(RequestOutcome.SERVER_ERROR, Result.LISTENING, {}, id="an ingress with a private CA answers 502"),
        pytest.param(RequestOutcome.BROKEN, Result.LISTENING, {}, id="an ingress with a private CA closes connections"),
        pytest.param(
            RequestOutcome.UNTRUSTED, Result.LISTENING, {"custom_tls": False}, id="a public certificate expired"
        ),
        pytest.param(
            RequestOutcome.UNTRUSTED, Result.LISTENING, {"same_tls": True}, id="a private certificate expired"
        ),
        pytest.param(
            RequestOutcome.UNREACHABLE,
            Result.LISTENING,
            {"token": True, "had_token_server": True},
            id="the token server of a registry with a private CA is off",
        ),
        pytest.param(
            RequestOutcome.SERVER_ERROR, Result.UNKNOWN, {"token": True}, id="a new agent gets 503 for a token"
        ),
    ],
)
def test_a_runtime_without_a_clear_result_is_taken_to_fail_as_the_agent_does(outcome, runtime, flags) -> None:
    assert decide(failed(outcome, outcome, runtime, **flags)) is Verdict.OUTAGE


@pytest.mark.parametrize(
    ("outcome", "runtime", "flags"),
    [
        pytest.param(
            RequestOutcome.SERVER_ERROR, Result.UNKNOWN, {"pulled_directly": True}, id="only the agent gets 502"
        ),
        pytest.param(RequestOutcome.UNTRUSTED, Result.UNKNOWN, {"custom_tls": False}, id="only Podman has the CA"),
        pytest.param(RequestOutcome.UNTRUSTED, Result.LISTENING, {}, id="only containerd has the CA"),
        pytest.param(
            RequestOutcome.UNREACHABLE, Result.LISTENING, {"same_tls": True}, id="a firewall stops only the agent"
        ),
    ],
)
def test_a_runtime_that_may_have_what_the_agent_lacks_gets_no_last_known_image(outcome, runtime, flags) -> None:
    assert decide(failed(outcome, outcome, runtime, **flags)) is Verdict.FALL_BACK


def test_a_failure_behind_the_login_of_a_registry_with_a_private_ca_is_an_outage() -> None:
    assert decide(failed(RequestOutcome.SERVER_ERROR, RequestOutcome.ANSWERED, Result.LISTENING)) is Verdict.OUTAGE


def test_a_rate_limit_for_only_the_agent_does_not_cut_it_off() -> None:
    assert decide(failed(RequestOutcome.RATE_LIMIT, RequestOutcome.RATE_LIMIT, Result.ANSWERED)) is Verdict.FALL_BACK


@pytest.mark.parametrize("failure", ["eof", "5xx", "hang"])
def test_a_token_server_that_answers_the_probe_again_has_no_outage(failure: str) -> None:
    assert decide(failed(FAILURES[failure], RequestOutcome.ANSWERED, Result.ANSWERED, token=True)) is Verdict.FALL_BACK


def test_a_token_servers_rate_limit_is_an_outage_although_the_probes_are_answered() -> None:
    assert (
        decide(failed(RequestOutcome.RATE_LIMIT, RequestOutcome.ANSWERED, Result.ANSWERED, token=True))
        is Verdict.OUTAGE
    )


def test_after_a_lasting_hang_a_pull_waits_for_the_probe_that_tells_hung_storage_from_a_missing_route() -> None:
    seen = failed(RequestOutcome.TIMEOUT, runtime=Result.ANSWERED)
    assert not is_settled(seen)
    assert decide(replace(seen, agent=RequestOutcome.ANSWERED)) is Verdict.OUTAGE
    assert decide(replace(seen, agent=RequestOutcome.TIMEOUT)) is Verdict.CUT_OFF


def test_a_pull_waits_only_for_a_probe_that_can_change_its_answer() -> None:
    assert not is_settled(failed(RequestOutcome.UNREACHABLE, RequestOutcome.UNREACHABLE))
    assert is_settled(failed(RequestOutcome.SERVER_ERROR, runtime=Result.FAILED))
    assert is_settled(failed(RequestOutcome.UNREACHABLE, runtime=Result.ANSWERED))


@pytest.mark.parametrize("failure", FAILURES)
def test_if_probes_are_answered_only_a_failure_behind_the_login_is_an_outage(failure: str) -> None:
    seen = failed(FAILURES[failure], RequestOutcome.ANSWERED, Result.ANSWERED)
    assert (decide(seen) is Verdict.OUTAGE) is (failure in {"eof", "5xx", "hang"})


def test_no_result_of_the_probes_makes_an_outage_of_a_slow_answer() -> None:
    for agent, runtime, flags in product([None, *RequestOutcome], [None, *Result], product((False, True), repeat=2)):
        assert decide(failed(RequestOutcome.SLOW, agent, runtime, *flags)) is not Verdict.OUTAGE


@pytest.mark.slow
def test_no_observation_makes_an_outage_of_a_failure_that_has_not_lasted() -> None:
    failures = [*FAILURES.values(), RequestOutcome.RATE_LIMIT]
    for last, agent, runtime, flags in product(failures, RequestOutcome, Result, product((False, True), repeat=6)):
        assert decide(replace(failed(last, agent, runtime, *flags), has_lasted=False)) is not Verdict.OUTAGE


def test_a_pull_whose_connection_timed_out_keeps_trying_if_both_probes_are_answered() -> None:
    assert not is_settled(Evidence(RequestOutcome.TIMEOUT, False, RequestOutcome.ANSWERED, Result.ANSWERED))
