"""Which check of a registry a pull may join."""

from concurrent.futures import Future

import pytest

from mirror.pull.outages.checks import Check
from mirror.pull.outages.probes import Probe
from mirror.pull.outages.verdict import RequestOutcome, Result
from mirror.pull.policy import TAG_MOMENT_S
from mirror.upstream.error_responses import OutageError
from tests.unit.pull.moving_tag import REPOSITORY

RUNNING = object()
FAILED = OutageError("503")


def probe(result):
    future = Future()
    if result is not RUNNING:
        future.set_result(result)
    return future


@pytest.mark.parametrize(
    ("agent", "runtime", "age_s", "symptom", "applies"),
    [
        pytest.param(FAILED, Result.FAILED, 0, RequestOutcome.BROKEN, True, id="it has just begun"),
        pytest.param(FAILED, RUNNING, 2 * TAG_MOMENT_S, RequestOutcome.BROKEN, True, id="the runtime still probes"),
        pytest.param(FAILED, Result.FAILED, 2 * TAG_MOMENT_S, RequestOutcome.BROKEN, False, id="its result is old"),
        pytest.param(None, RUNNING, 0, RequestOutcome.BROKEN, False, id="the agent's probe was answered"),
        pytest.param(FAILED, RUNNING, 0, RequestOutcome.TIMEOUT, False, id="that probe failed before a timeout"),
    ],
)
def test_a_pull_joins_only_a_check_that_says_something_about_its_failure(agent, runtime, age_s, symptom, applies):
    check = Check(Probe(REPOSITORY), 0, probe(agent), probe(runtime))
    assert check.applies((symptom, False), age_s) == applies
