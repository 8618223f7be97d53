"""The log lines of responses are written in batches, and none is lost or out of order."""

import asyncio
import io
import logging

from mirror.core.observability.logs import LATE_MAX, LATE_S, BatchingHandler, HumanFormatter, ResponseLogRecord


def answer(text: str) -> ResponseLogRecord:
    return ResponseLogRecord("mirror.journal", logging.INFO, text)


def handler() -> tuple[BatchingHandler, io.StringIO]:
    stream = io.StringIO()
    late = BatchingHandler(stream)
    late.setFormatter(HumanFormatter("%(levelname)s %(name)s %(message)s"))
    return late, stream


async def test_response_lines_are_written_after_a_delay_or_with_the_next_other_line() -> None:
    late, stream = handler()
    late.handle(answer("one"))
    assert stream.getvalue() == ""
    await asyncio.sleep(3 * LATE_S)
    assert stream.getvalue() == "INFO mirror.journal one\n"
    late.handle(answer("two"))
    late.handle(logging.LogRecord("mirror.x", logging.WARNING, "", 0, "a warning", (), None))
    assert stream.getvalue().splitlines()[1:] == ["INFO mirror.journal two", "WARNING mirror.x a warning"]
    for _ in range(LATE_MAX):
        late.handle(answer("many"))
    assert stream.getvalue().count("many") == LATE_MAX
    late.handle(answer("last"))
    late.flush()  # as at the end of the process
    assert stream.getvalue().endswith("last\n")


def test_outside_the_event_loop_a_line_is_written_at_once() -> None:
    late, stream = handler()
    late.handle(answer("one"))
    assert stream.getvalue() == "INFO mirror.journal one\n"


def test_a_response_line_has_the_same_format_as_other_lines() -> None:
    formatter = HumanFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    ours = answer("text")
    other = logging.LogRecord("mirror.journal", logging.INFO, "", 0, "%s", ("text",), None)
    other.created, other.msecs = ours.created, ours.msecs
    assert formatter.format(ours) == logging.Formatter.format(formatter, other)
    assert formatter.formatTime(other) == logging.Formatter().formatTime(other)
