"""A pull that would use the last file descriptors is refused at once, so that the runtime uses the registry."""

import gc
import os
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from mirror.core.errors import UnavailableError
from mirror.core.http_server.file_descriptors import ANSWER_DESCRIPTORS, RESERVED, Descriptors
from tests.support.descriptors import limited_to


def used() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def test_responses_are_admitted_until_only_the_reserve_is_left(
    caplog: pytest.LogCaptureFixture,
) -> None:
    descriptors = Descriptors()
    gc.collect()
    before = used()
    with limited_to(before + 400 + RESERVED), ExitStack() as answers:
        for _ in range(400 // ANSWER_DESCRIPTORS - 1):
            answers.enter_context(descriptors.for_answer())
        # The threads and the garbage of earlier tests can close descriptors at any time.
        for _ in range(3 + max(0, before - used())):
            with suppress(UnavailableError):
                answers.enter_context(descriptors.for_answer())
        with pytest.raises(UnavailableError), descriptors.for_answer():
            pass
        assert sum("LimitNOFILE" in record.message for record in caplog.records) == 1
        answers.close()
        with descriptors.for_answer():
            pass


def test_finished_responses_release_their_share() -> None:
    descriptors = Descriptors()
    with limited_to(used() + 100 + RESERVED):
        for _ in range(1000):
            with descriptors.for_answer():
                pass


def test_descriptors_opened_outside_of_responses_are_counted() -> None:
    descriptors = Descriptors()
    with limited_to(used() + 4 * RESERVED), ExitStack() as files:
        for _ in range(3 * RESERVED + RESERVED // 2):
            files.callback(os.close, os.dup(0))
        with pytest.raises(UnavailableError), descriptors.for_answer():
            pass


def test_a_pull_is_refused_when_no_descriptor_is_left_to_count_them() -> None:
    descriptors = Descriptors()
    with pytest.raises(UnavailableError, match="too few"), limited_to(0), descriptors.for_answer():
        pass
