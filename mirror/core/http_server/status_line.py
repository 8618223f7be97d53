"""Puts the cause of an error into the status line: `503 Service Unavailable: the name x cannot be resolved`.

When a pull fails, the runtime prints the status line of the first host that failed, which is the agent. The runtime
resolves tags with HEAD, so the response has no body that could carry the cause. ASGI cannot set a reason phrase, so
this module edits the line that uvicorn writes.

Source: RFC 9112 section 4; containerd, core/remotes/docker/resolver.go (`Resolve`).
"""

import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Iterator

REASON_CHARACTERS_MAX: Final = 300
"""The maximum length of the appended cause. It is short because the line appears in a pod's events, beside the
runtime's own text.
"""
_UNPRINTABLE: Final = re.compile(r"[^!-~]+")


@contextmanager
def with_reason(cycle: Any, reason: str) -> Iterator[None]:
    """Append `reason` to the status line that is written inside the block.

    `cycle` is uvicorn's object for one request and its response. The text is sanitized, because it may quote a
    registry.
    """
    transport = cycle.transport
    cycle.transport = _Appending(transport, _UNPRINTABLE.sub(" ", reason)[:REASON_CHARACTERS_MAX].strip().encode())
    try:
        yield
    finally:
        cycle.transport = transport


class _Appending:
    """A transport that appends to the first line that is written."""

    def __init__(self, transport: asyncio.Transport, reason: bytes) -> None:
        self._transport = transport
        self._reason = reason

    def write(self, data: bytes) -> None:
        reason = self._reason
        self._reason = b""
        self._transport.write(data.replace(b"\r\n", b": %b\r\n" % reason, 1) if reason else data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)
