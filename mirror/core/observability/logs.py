"""Configures the agent's log: one line per event, as text or JSON, with a rate limit for repeated warnings.

Messages contain text from other parties, such as names, reasons and paths. Control characters in a message are escaped,
so that such text cannot forge a log line. Credentials are removed from URLs. In the text format, a traceback follows
its line, escaped and indented, because an exception can contain such text too.

A record may have `fields` (`extra={"fields": ...}`, a dataclass). The JSON format writes each of them as a key.
"""

import asyncio
import logging
import sys
import time
from contextlib import nullcontext, suppress
from dataclasses import fields
from typing import TYPE_CHECKING, Any, Final, TextIO

import orjson
from cachetools import FIFOCache

from mirror.core.errors import without_credentials

if TYPE_CHECKING:
    from collections.abc import Callable

WARNINGS_MAX: Final = 10
"""How many warnings and errors with the same logger and format string are written within `WINDOW_S`."""
WINDOW_S: Final = 60.0
"""The period to which `WARNINGS_MAX` applies. The first warning of the next period says how many were left out."""
KINDS_MAX: Final = 256
"""The maximum number of format strings that the rate limit tracks."""
LATE_S: Final = 0.05
"""The maximum time for which the log line of a response is buffered."""
LATE_MAX: Final = 256
"""The maximum number of buffered log lines."""

_HUMAN: Final = "%(asctime)s %(levelname)s %(name)s: %(message)s"


def configure_logs(level: str, form: str) -> None:
    """Write records of `level` and above to standard error; `form` is `human` or `json`."""
    handler = BatchingHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if form == "json" else HumanFormatter(_HUMAN))
    handler.addFilter(RateLimit(time.monotonic))
    # The formats use none of these, and each costs time per record (docs.python.org, "Logging HOWTO", "Optimization").
    logging.logThreads = logging.logMultiprocessing = logging.logProcesses = False
    logging._srcfile = None  # noqa: SLF001 (documented there)
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    logging.getLogger("uvicorn.error").setLevel(logging.WARNING)
    logging.getLogger("uvicorn.error").addFilter(_is_not_cancellation)


def _is_not_cancellation(record: logging.LogRecord) -> bool:
    """Filter out the tracebacks of responses that are cancelled at shutdown. uvicorn already logs their number."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


class ResponseLogRecord(logging.LogRecord):
    """The log record of a response. It skips `LogRecord.__init__`, which is slow, and is formatted from `fields`."""

    def __init__(self, name: str, level: int, fields: object) -> None:
        self.__dict__ = _EMPTY_RECORD.copy()
        self.name = name
        self.levelno = level
        self.levelname = logging.getLevelName(level)
        self.args = (fields,)
        self.fields = fields
        self.created = now = time.time()
        self.msecs = now % 1 * 1000


_EMPTY_RECORD: Final = {**vars(logging.LogRecord("", 0, "", 0, "%s", (), None)), "fields": None}


class BatchingHandler(logging.StreamHandler[TextIO]):
    """Buffers the records that have `fields`, one per response, and writes them in batches.

    A client then rarely waits for a write to the log, and a batch costs little more than one line. Any other record
    flushes the buffer, so the order of lines is kept.
    """

    def __init__(self, stream: TextIO) -> None:
        super().__init__(stream)
        self._records: list[logging.LogRecord] = []

    def handle(self, record: logging.LogRecord) -> bool:
        """Handle a record, with a shortcut for most records of responses.

        The shortcut appends the record to the buffer, and skips the filters and `emit`. It does not apply to the first
        record of a batch, for which `emit` schedules the write, nor to the one that fills the batch.
        """
        if type(record) is ResponseLogRecord and self.lock is not None:
            with self.lock:
                if 0 < len(self._records) < LATE_MAX - 1:
                    self._records.append(record)
                    return True
        return bool(super().handle(record))

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record now, or buffer it and schedule the write."""
        self._records.append(record)
        if hasattr(record, "fields") and len(self._records) < LATE_MAX:
            with suppress(RuntimeError):  # without an event loop, nothing would flush it later
                loop = asyncio.get_running_loop()
                if len(self._records) == 1:
                    loop.call_later(LATE_S, self.flush)
                return
        self.flush()

    def flush(self) -> None:
        """Write the buffered records."""
        with self.lock or nullcontext():
            records = self._records
            self._records = []
            if records:
                try:
                    self.stream.write("".join([f"{self.format(record)}\n" for record in records]))
                except Exception:  # noqa: BLE001 (as in logging.StreamHandler)
                    self.handleError(records[-1])
            super().flush()


class HumanFormatter(logging.Formatter):
    """Formats a record as a line of text."""

    _second = 0
    _time = ""

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: N802 (logging's name)
        """The time of the record. The formatted second is cached, because many lines share it."""
        if int(record.created) != self._second:
            self._second = int(record.created)
            self._time = time.strftime(datefmt or self.default_time_format, time.localtime(self._second))
        return f"{self._time},{int(record.msecs):03d}"

    def format(self, record: logging.LogRecord) -> str:
        """The record as a line, and its traceback."""
        if type(record) is ResponseLogRecord and self._fmt is _HUMAN and (text := str(record.fields)).isprintable():
            return without_credentials(f"{self.formatTime(record)} {record.levelname} {record.name}: {text}")
        return without_credentials(super().format(record))

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 (logging's name)
        """The record without its traceback, with unprintable characters escaped."""
        record.message = _printable(record.message)
        return super().formatMessage(record)

    def formatException(self, ei: Any) -> str:  # noqa: N802 (logging's name)
        """The traceback, with each line escaped and indented, so that none can pass for a record."""
        return "\n".join(f"  {_printable(line)}" for line in super().formatException(ei).split("\n"))


def _printable(text: str) -> str:
    """Escape the unprintable characters of a text."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


class JsonFormatter(logging.Formatter):
    """Formats a record as one JSON object: time, level, logger, the record's fields, and the message."""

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
    """Escape the surrogates that stand for undecodable header bytes, because JSON cannot encode them."""
    return message.encode(errors="backslashreplace").decode()


class RateLimit(logging.Filter):
    """Passes at most `WARNINGS_MAX` warnings and errors per `WINDOW_S` for each logger and format string."""

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__()
        self._clock = clock
        self._kinds: FIFOCache[tuple[str, str], _Kind] = FIFOCache(KINDS_MAX)

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether the record is written."""
        if record.levelno < logging.WARNING:
            return True
        key = (record.name, str(record.msg))
        now = self._clock()
        kind = self._kinds.get(key)
        if kind is None or now - kind.since >= WINDOW_S:
            if kind is not None and (left_out := kind.count - WARNINGS_MAX) > 0:
                record.msg = f"{record.msg} ({left_out} more like this were left out)"
            kind = self._kinds[key] = _Kind(now)
        kind.count += 1
        return kind.count <= WARNINGS_MAX


class _Kind:
    """The number of warnings with one logger and format string, in the period that began at `since`."""

    def __init__(self, since: float) -> None:
        self.since = since
        self.count = 0
