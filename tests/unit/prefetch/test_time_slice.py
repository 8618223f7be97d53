"""When a download counts as so slow that it makes way for the next job."""

from mirror.prefetch.arrivals import Arrived
from mirror.prefetch.worker import _TimeSlice


def test_a_layer_that_was_sent_but_is_not_committed_yet_still_counts_as_progress():
    time_slice = _TimeSlice(1e-9)
    assert [time_slice.is_too_slow(Arrived(done, 1000)) for done in (0, 999, 0)] == [True, False, False]
