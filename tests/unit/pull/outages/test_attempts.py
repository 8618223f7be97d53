"""When a pull repeats its request, and when its failures have lasted."""

from concurrent.futures import Future
from math import inf

import pytest

from mirror.pull.outages.attempts import ERRORS_MIN, ERRORS_SHARE, PAUSES_S, Attempts
from mirror.upstream.connecting import ConnectTimeoutError, HungError
from mirror.upstream.error_responses import OutageError
from mirror.upstream.health import SHORT_WAIT_S, WAIT_S
from tests.unit.pull.outages.certificate_errors import caused_by

ERROR = OutageError("503", 1.5)
DEAD = caused_by(ConnectTimeoutError())
SLOW = caused_by(TimeoutError())
HUNG = caused_by(HungError())
HALF_S = ERRORS_SHARE * WAIT_S


def after(error, wait_s, *times_s):
    """Return the attempts of a pull whose requests failed at these times. Each was sent when the last one failed."""
    attempts = Attempts(Future())
    attempts.wait_s = wait_s
    for failed_s in times_s:
        if not attempts.running:
            attempts.add(Future())
        attempts.waited_s = failed_s
        attempts.running.set_exception(error)
        assert attempts.collect() is None
    return attempts


@pytest.mark.parametrize(
    ("error", "wait_s", "times_s", "are_over"),
    [
        pytest.param(SLOW, WAIT_S, [1], True, id="the server is slower than the agent can wait"),
        pytest.param(HUNG, WAIT_S, [1], True, id="it hangs"),
        pytest.param(ERROR, WAIT_S, [*range(ERRORS_MIN - 2), HALF_S, HALF_S], True, id="errors go on"),
        pytest.param(ERROR, WAIT_S, [*range(ERRORS_MIN), WAIT_S], False, id="the last request was sent early"),
        pytest.param(ERROR, WAIT_S, [HALF_S, WAIT_S], False, id="two slow errors may be chance"),
        pytest.param(DEAD, WAIT_S, [HALF_S, WAIT_S], True, id="connections are dead for the whole wait"),
        pytest.param(DEAD, WAIT_S, [*range(ERRORS_MIN), HALF_S, WAIT_S - 1], False, id="not yet for the whole wait"),
        pytest.param(DEAD, SHORT_WAIT_S, [SHORT_WAIT_S], True, id="a known outage and a dead connection"),
        pytest.param(ERROR, SHORT_WAIT_S, [0, SHORT_WAIT_S], True, id="a known outage and two errors"),
        pytest.param(ERROR, SHORT_WAIT_S, [0, 0], False, id="a known outage and two errors at once"),
        pytest.param(ERROR, SHORT_WAIT_S, [SHORT_WAIT_S], False, id="a known outage and one error"),
        pytest.param(ERROR, SHORT_WAIT_S, [HALF_S], True, id="a known outage and one very late error"),
    ],
)
def test_only_failures_that_have_lasted_end_the_repetitions(error, wait_s, times_s, are_over):
    attempts = after(error, wait_s, *times_s)
    assert attempts.are_over == are_over
    assert (attempts.due_in_s == inf) == are_over


def test_nothing_has_lasted_while_a_request_runs():
    attempts = after(HUNG, WAIT_S, 1)
    attempts.add(Future())
    assert not attempts.are_over
    assert attempts.due_in_s == inf


def test_a_pause_is_cut_short_only_for_the_request_that_decides():
    early_s = range(len(PAUSES_S))
    assert after(ERROR, WAIT_S, *early_s, HALF_S - 0.5).due_in_s == 0.5
    assert after(DEAD, WAIT_S, *early_s, HALF_S, HALF_S + 1).due_in_s == PAUSES_S[-1]
