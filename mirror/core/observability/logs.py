"""How an agent writes its log: for people or as JSON, one line an event, and not the same warning without end.

What others say (names, reasons, paths) gets into messages, so what is not printable is escaped: nobody can write a line
of their own into the log, or speak to the terminal on which it is read.

URLs are written without the credentials in them, whoever put them into a message.

A record may have `fields` (`extra={"fields": ...}`, a dataclass): facts beside its text, which the JSON has by name.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from contextlib import nullcontext, suppress
from dataclasses import fields
from typing import TYPE_CHECKING, Final, TextIO

import orjson

from mirror.core.errors import without_credentials

if TYPE_CHECKING:
    from collections.abc import Callable

WARNINGS_MAX: Final = 10
WINDOW_S: Final = 60.0
"""At most so many warnings and errors of one kind (one place in the code) are written within the window. The first one
after it says how many were left out."""
KINDS_MAX: Final = 256
LATE_S: Final = 0.05
LATE_MAX: Final = 256
"""How long, and how many, lines of answers may wait to be written."""

_HUMAN: Final = "%(asctime)s %(levelname)s %(name)s: %(message)s"


def configure_logs(level: str, form: str) -> None:
    """Write records of `level` and above to standard error; `form` is `human` or `json`."""
    handler = LateHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if form == "json" else HumanFormatter(_HUMAN))
    handler.addFilter(RateLimit(time.monotonic))
    # No line has these, and each costs a look-up (docs.python.org, "Logging HOWTO", "Optimization").
    logging.logThreads = logging.logMultiprocessing = logging.logProcesses = False
    logging._srcfile = None  # noqa: SLF001 (as it says there)
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    logging.getLogger("uvicorn.error").setLevel(logging.WARNING)
    logging.getLogger("uvicorn.error").addFilter(_is_no_cancellation)


def _is_no_cancellation(record: logging.LogRecord) -> bool:
    """When `grace_s` runs out, uvicorn logs how many responses it cancels, and then a traceback for each."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


class AnswerRecord(logging.LogRecord):
    """The line of an answer, made of its `fields` alone: where in the code it is written is not looked up."""

    def __init__(self, name: str, level: int, fields: object) -> None:
        self.__dict__ = _EMPTY_RECORD.copy()
        self.name, self.levelno, self.levelname = name, level, logging.getLevelName(level)
        self.args, self.fields = (fields,), fields
        self.created = now = time.time()
        self.msecs = now % 1 * 1000


_EMPTY_RECORD: Final = {**vars(logging.LogRecord("", 0, "", 0, "%s", (), None)), "fields": None}


class LateHandler(logging.StreamHandler[TextIO]):
    """Writes the lines that have `fields`, one for each answer, some at a time; before any other line, and at the end.

    The client waits for none of them, and several together cost little more than one.
    """

    def __init__(self, stream: TextIO) -> None:
        super().__init__(stream)
        self._records: list[logging.LogRecord] = []

    def handle(self, record: logging.LogRecord) -> bool:
        """The line of an answer joins those that wait; no filter is for it."""
        if type(record) is AnswerRecord and self.lock is not None:
            with self.lock:
                if 0 < len(self._records) < LATE_MAX - 1:
                    self._records.append(record)
                    return True
        return bool(super().handle(record))

    def emit(self, record: logging.LogRecord) -> None:
        """Write a line now or soon."""
        self._records.append(record)
        if hasattr(record, "fields") and len(self._records) < LATE_MAX:
            with suppress(RuntimeError):  # outside the event loop nobody would come back to it
                loop = asyncio.get_running_loop()
                if len(self._records) == 1:
                    loop.call_later(LATE_S, self.flush)
                return
        self.flush()

    def flush(self) -> None:
        """Write what waits."""
        with self.lock or nullcontext():
            records, self._records = self._records, []
            if records:
                try:
                    self.stream.write("".join([f"{self.format(record)}\n" for record in records]))
                except Exception:  # noqa: BLE001 (as logging does it)
                    self.handleError(records[-1])
            super().flush()


class HumanFormatter(logging.Formatter):
    """A line of text."""

    _second, _time = 0, ""

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: N802 (logging's name)
        """The time of the record; many lines share their second."""
        if int(record.created) != self._second:
            self._second = int(record.created)
            self._time = time.strftime(datefmt or self.default_time_format, time.localtime(self._second))
        return f"{self._time},{int(record.msecs):03d}"

    def format(self, record: logging.LogRecord) -> str:
        """The record as a line, and its traceback."""
        if type(record) is AnswerRecord and self._fmt is _HUMAN and (text := str(record.fields)).isprintable():
            return without_credentials(f"{self.formatTime(record)} {record.levelname} {record.name}: {text}")
        return without_credentials(super().format(record))

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 (logging calls it so)
        """The record without its traceback."""
        if not record.message.isprintable():
            record.message = "".join(
                character if character.isprintable() else character.encode("unicode_escape").decode()
                for character in record.message
            )
        return super().formatMessage(record)


class JsonFormatter(logging.Formatter):
    """One JSON object a line: time, level, logger and message, then the record's fields."""

    def format(self, record: logging.LogRecord) -> str:
        """The record as a line."""
        facts = getattr(record, "fields", None)
        line = {
            "time": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "logger": record.name,
            **({each.name: getattr(facts, each.name) for each in fields(facts)} if facts else {}),
            "message": _text(record.getMessage()),
        }
        if record.exc_info:
            line["exception"] = _text(self.formatException(record.exc_info))
        return without_credentials(orjson.dumps(line, default=str).decode())


def _text(message: str) -> str:
    """The message in characters that JSON has: bytes that came in a header, and are no text, are escaped."""
    return message.encode(errors="backslashreplace").decode()


class RateLimit(logging.Filter):
    """Lets at most `WARNINGS_MAX` warnings of a kind pass within `WINDOW_S`; a kind is a text before its arguments."""

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__()
        self._clock = clock
        self._kinds: dict[tuple[str, str], _Kind] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether the record is written."""
        if record.levelno < logging.WARNING:
            return True
        key = (record.name, str(record.msg))
        now = self._clock()
        kind = self._kinds.get(key)
        if kind is None or now - kind.since >= WINDOW_S:
            self._kinds.pop(key, None)
            if len(self._kinds) >= KINDS_MAX:
                del self._kinds[next(iter(self._kinds))]
            if kind is not None and (left_out := kind.count - WARNINGS_MAX) > 0:
                record.msg = f"{record.msg} ({left_out} more like this were left out)"
            kind = self._kinds[key] = _Kind(now)
        kind.count += 1
        return kind.count <= WARNINGS_MAX


class _Kind:
    def __init__(self, since: float) -> None:
        self.since = since
        self.count = 0
